# The alerts of Covey, and the only place where they are written. From this file come the rules (monitoring/rules.yml and the chart),
# the runbook (docs/runbook) and the operator's own evaluation. After a change: cargo run -p covey-operator --example generate_monitoring
#
# {raise} and {clear} in a text stand for the numbers of `threshold`. `clear` is used by the operator only: a raised alert
# goes away when its value has passed `clear`; Prometheus drops it at `raise`.
# `builtin` names the operator's own predicate for the same condition.
# `meaning`, `clients`, `steps`, `avoid`, `resolved`, `panels` and `samples` are the runbook's; runbook.md is what stands above its tables.
# A step that begins with `kubectl` is a command up to the first "; ". A sample is the example output of such a step.
alerts:
- name: MqttClusterOffline
  group: availability
  severity: critical
  for: 1m
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_ready) == 0
    and max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_desired) > 0
    or max by (namespace, mqtt_cluster) (mqtt_broker_ready) == 0
  builtin: cluster_offline
  summary: No broker of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is ready
  description: '{{ $value }} brokers are ready; at least 1 must be. No client can connect.'
  meaning: >-
    Every broker is down, cannot start, or runs and is not ready (not joined, no majority, no access rules). What was
    acknowledged is on the disks and is delivered after the brokers return. While the operator is down, or cannot read the
    cluster's objects, only Prometheus raises this alert, and only if a broker runs.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; the message of Ready, and below status.nodes the checks that each node fails
  - kubectl -n NAMESPACE get pods -l covey.io/cluster=CLUSTER -o wide
  - kubectl -n NAMESPACE events | tail -40
  - kubectl -n NAMESPACE logs CLUSTER-0 --since=1h --tail=-1 | grep 'readiness changed'; the last line of each check says whether it holds
  avoid: Do not delete claims (PVC) and do not recreate the MqttCluster to get it going again. Deleting one pod is safe unless Degraded has the reason NewTemplateFails.
  clients: >-
    No broker is behind the Service, so new connections are refused or time out. A broker that runs without a majority
    answers CONNECT with 0x88 and has closed its clients with DISCONNECT 0x89. Publishers keep what was not
    acknowledged.
  resolved: >-
    `kubectl get mqc` shows READY n/n and QUORUM Healthy. Durable sessions and their queues are there; clients reconnect
    by themselves.
  panels: [Ready brokers, Fenced brokers]
  samples:
  - step: 1
    prints: |-
      Message:               0 of 3 nodes are ready; prod-0 fails ... lease; prod-1 does not answer; prod-2 has no pod
      Observed Generation:   7
      Reason:                NodesNotReady
      Status:                False
      Type:                  Ready
  - step: 4
    prints: |-
      2026-11-27T03:12:45.331206Z  INFO ...: readiness changed check="lease" holds=false ready=false
- name: MqttClusterDegraded
  group: availability
  severity: warning
  for: 5m
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_ready)
    < max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_desired)
  builtin: cluster_degraded
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has fewer ready brokers than it should'
  description: Only {{ $value }} brokers are ready, which is below the number that the manifest asks for. Redundancy is lost.
  meaning: >-
    Some brokers are not ready. Clients are served by the others, as long as those are a majority; one more loss may stop writes.
  steps:
  - kubectl -n NAMESPACE get pods -l covey.io/cluster=CLUSTER -o wide; shows which broker is not ready, and its machine
  - kubectl get nodes
  - kubectl -n NAMESPACE describe pod POD; image, scheduling, out of memory, and volumes or Secrets that cannot be mounted, which no condition names
  - kubectl get --raw /api/v1/namespaces/NAMESPACE/pods/POD:9464/proxy/metrics | grep '^mqtt_broker_readiness_check'; 0 is a check that fails
  - kubectl -n NAMESPACE logs POD --since=1h --tail=-1 | grep 'readiness changed'; when each check failed and when it held again
  avoid: Make no voluntary change (upgrade, scaling, node drain) until every broker is ready again.
  clients: >-
    The clients of the missing broker were disconnected and reconnect through the Service. Durable sessions continue on
    the other brokers. Nothing waits while a majority of the brokers runs.
  resolved: >-
    `kubectl get mqc` shows READY n/n, and the condition Degraded is False with reason Healthy.
  panels: [Ready brokers, Connections by broker]
  samples:
  - step: 4
    prints: |-
      mqtt_broker_readiness_check{check="access"} 1
      mqtt_broker_readiness_check{check="certificate"} 1
      mqtt_broker_readiness_check{check="disk"} 1
      mqtt_broker_readiness_check{check="joined"} 1
      mqtt_broker_readiness_check{check="lease"} 0
      mqtt_broker_readiness_check{check="not_draining"} 1
- name: MqttClusterNotReady
  group: availability
  severity: warning
  for: 15m
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_operator_cluster_info)
    unless on (namespace, mqtt_cluster) mqtt_operator_cluster_condition{type="Ready",status="True"} == 1
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is not as its manifest wants it'
  description: The condition Ready of {{ $value }} cluster of this name has not been True for 15 minutes.
  meaning: >-
    Something keeps the operator from finishing its work: the manifest is invalid, an object cannot be applied, volumes
    are not those of the cluster, or nodes are not ready. The reason of Ready says which.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; reason and message of the condition Ready name the cause and the next step
  - if the reason is NodesNotReady, follow MqttClusterDegraded
  - if it is NewTemplateFails, read [a rollout that stopped](../operations.md#a-rollout-that-stopped)
  - if it is ForeignDisk or DisksLost, change nothing on the volumes before you have read [a foreign disk](../operations.md#a-foreign-disk)
  avoid: Do not delete and create the MqttCluster again to get rid of the condition.
  clients: >-
    Nothing, while the brokers run: they go on as they were last configured. New users and changed rules are applied
    also if the manifest is invalid.
  resolved: Ready in `kubectl describe mqc` is True with reason AllNodesReady.
  panels: [Ready brokers, Conditions]
  samples:
  - step: 1
    prints: |-
      Message:               ...
      Observed Generation:   7
      Reason:                Invalid
      Status:                False
      Type:                  Ready
- name: MqttBrokerDown
  group: availability
  severity: warning
  for: 2m
  expr: up{job="mqtt-broker"} == 0
  builtin: broker_down
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} does not answer
  description: The metrics endpoint of {{ $labels.pod }} has not answered for 2 minutes (up is {{ $value }}, must be 1).
  meaning: >-
    The pod exists but its process does not answer on its plain HTTP port. When the pod itself is gone, Prometheus forgets the
    target, and MqttClusterDegraded fires instead.
  steps:
  - kubectl -n NAMESPACE get pod POD -o wide; restarts, node
  - kubectl -n NAMESPACE logs POD --previous --tail=100
  - kubectl -n NAMESPACE get networkpolicy; check that the scraper may reach port 9464
  avoid: Do not force-delete the pod while its node is unreachable; the process may still run on the same disk. [A machine is lost](../operations.md#a-machine-is-lost) says when it is safe.
  clients: The clients of this broker were disconnected and reconnect to the other brokers.
  resolved: The target is up in Prometheus again, and `kubectl get mqc` shows READY n/n.
  panels: [Ready brokers]
  samples:
  - step: 1
    prints: |-
      NAME     READY   STATUS    RESTARTS      AGE   IP            NODE
      prod-1   0/1     Running   3 (40s ago)   41d   10.244.3.17   node3
  - step: 2
    prints: |-
      covey: damaged disk of cluster ...: failed to open the log: /var/lib/covey/log/... is damaged at byte 81920: ...; nothing was changed. This disk counts as ...
- name: MqttBrokerRestarting
  group: availability
  severity: warning
  for: 0s
  threshold: {raise: 3}
  expr: changes(process_start_time_seconds{job="mqtt-broker"}[15m]) >= {raise}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} restarts again and again
  description: '{{ $labels.pod }} restarted {{ $value }} times in 15 minutes; {raise} are too many.'
  meaning: The process ends soon after its start. Each restart disconnects its clients.
  steps:
  - kubectl -n NAMESPACE logs POD --previous --tail=100; the last line says why it ended. In its reason `the log failed` means the disk, and `task ... panicked` or `task ... ended` a fault of the program
  - kubectl -n NAMESPACE describe pod POD; OOMKilled means that the memory limit is too low; a failed liveness probe means that the process did not answer for 30 s
  - >-
    a disk that is refused (of another cluster or node, damaged, of a newer format) is named in the log together with the next
    step. For a damaged log, moving its directory aside is not enough; follow
    [a corrupt disk](../operations.md#a-corrupt-disk)
  avoid: Do not empty the data volume to stop the restarts.
  clients: >-
    The clients of this broker are disconnected at each restart and reconnect to the other brokers. Messages that were
    in flight to them arrive again with DUP set.
  resolved: The column RESTARTS of `kubectl get pods` stays the same for 15 minutes and the broker is ready.
  panels: [Ready brokers, Memory]
  samples:
  - step: 1
    prints: |-
      2026-11-27T03:12:45.331206Z ERROR ...: this process ends now; it starts again from its disk reason="the log failed: ..."
  - step: 2
    prints: |-
      Last State:     Terminated
        Reason:       OOMKilled
        Exit Code:    137
- name: MqttTaskPanicked
  group: availability
  severity: warning
  for: 0s
  threshold: {raise: 0}
  expr: increase(mqtt_broker_task_panics_total[15m]) > {raise}
  summary: A fault of the program was met by {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
  description: '{{ $value | humanize }} tasks of {{ $labels.pod }} panicked in 15 minutes; {raise} are normal.'
  meaning: >-
    A task of one client or one stream ended by a fault of the program. The broker goes on. A fault in a part that the
    broker needs ends the process instead, and MqttBrokerRestarting reports it if it repeats.
  steps:
  - kubectl -n NAMESPACE logs POD --since=1h --tail=-1 | grep 'a task panicked'; the task and the message of the fault
  - report it with these lines; look for what the clients did at that time
  avoid: Do not restart the broker for it; the next client may cause the same fault.
  clients: One client was disconnected and reconnects. Others notice nothing.
  resolved: The alert clears 15 minutes after the last fault.
- name: MqttNodeFenced
  group: availability
  severity: critical
  for: 1m
  expr: mqtt_broker_fenced == 1
  builtin: node_fenced
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is shut out of its cluster
  description: '{{ $labels.pod }} has had no lease for 1 minute (fenced is {{ $value }}, must be 0). It serves no clients.'
  meaning: >-
    The broker runs but has no lease from a majority, so it acknowledges nothing and refuses clients. This is intended: a node
    outside the cluster would accept publishes that no other node delivers. It serves again by itself when it reaches the others.
  steps:
  - kubectl get --raw /api/v1/namespaces/NAMESPACE/pods/POD:9464/proxy/metrics | grep '^mqtt_broker_readiness_check'; 0 is a check that fails
  - >-
    kubectl -n NAMESPACE logs POD --since=1h --tail=-1 | grep 'readiness changed' | grep lease; when it lost its lease, and
    whether it had one before. The line `epoch over: its clients are closed` follows only after fence.closeClientsAfter
  - >-
    kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'lease refused'; the meta leader
    names two nodes that do not reach each other. No line means that the node lags in applying meta (look at its CPU and disk),
    that it does not reach the meta leader, or that it has no epoch; then its own log has `no epoch yet; asking again`, with the
    reason
  - check TCP 7883 between this pod and the others, in both directions (NetworkPolicy, firewall of the machine, CNI)
  - look for a stalled machine (paused virtual machine, CPU throttling); see MqttNodeCpuHigh
  avoid: Do not send clients to it by hand, and do not delete its claim.
  clients: >-
    Clients that were connected to this broker got DISCONNECT 0x89 (3.1.1: the connection is closed) and reconnect
    through the Service. A client that connects to this broker directly gets CONNACK 0x88. Clients of the other brokers
    notice nothing while those are a majority.
  resolved: >-
    The log has a newer `lease held`, `/readyz` answers `ready`, and the broker is back behind the Service. No action is
    needed in the cluster once the network is repaired.
  panels: [Fenced, Fenced brokers]
  samples:
  - step: 1
    prints: |-
      mqtt_broker_readiness_check{check="access"} 1
      mqtt_broker_readiness_check{check="certificate"} 1
      mqtt_broker_readiness_check{check="disk"} 1
      mqtt_broker_readiness_check{check="joined"} 1
      mqtt_broker_readiness_check{check="lease"} 0
      mqtt_broker_readiness_check{check="not_draining"} 1
  - step: 2
    prints: |-
      2026-11-27T03:12:48.514207Z  INFO ...: readiness changed check="lease" holds=false ready=false
      2026-11-27T03:14:21.004117Z  INFO ...: readiness changed check="lease" holds=true ready=true
- name: MqttRaftNoLeader
  group: consensus
  severity: critical
  for: 1m
  expr: min by (namespace, mqtt_cluster) (max by (namespace, mqtt_cluster, group) (mqtt_broker_raft_has_leader)) == 0
  builtin: raft_no_leader
  summary: A replication group of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has no leader
  description: At least one group has had no leader on any broker for 1 minute (best answer {{ $value }}, must be 1). Its writes wait.
  meaning: >-
    Sessions in that group can neither be opened nor receive durable messages; publishers wait for their acknowledgements. A
    group elects a leader by itself as soon as a majority of its voters reach each other.
  steps:
  - kubectl -n NAMESPACE get pods -l covey.io/cluster=CLUSTER -o wide; check that a majority runs
  - 'kubectl -n NAMESPACE get mqc CLUSTER -o jsonpath=''{range .status.conditions[*]}{.type}={.status} {.reason}: {.message}{"\n"}{end}'' | grep QuorumHealthy; shows how many groups'
  - max by (group) (mqtt_broker_raft_has_leader) == 0 in Prometheus shows which groups
  - check TCP 7883 between the pods, in both directions; mqtt_broker_cluster_members_alive by pod shows which broker reaches fewer peers
  - MqttFsyncSlow or MqttNodeCpuHigh at the same time means that elections time out
  avoid: Never delete a claim. The group needs a majority of its disks to continue.
  clients: >-
    CONNECT for a session of that group waits 5 s and gets 0x88. Publishes that match a durable session of the group
    wait for their acknowledgement. Clients of the other groups notice nothing. If the group is `retained`, retained
    publishes wait. If it is `meta`, no broker can renew its lease and all clients are closed.
  resolved: >-
    The panel "Groups without leader" shows 0, and QuorumHealthy in `kubectl describe mqc` is True with reason Quorum. Waiting publishes are
    then acknowledged by themselves.
  panels: [Groups without leader, Raft leaders by broker]
  samples:
  - step: 2
    prints: |-
      QuorumHealthy=False LeaderlessGroups: ...
- name: MqttShardUnreachable
  group: consensus
  severity: critical
  for: 30s
  expr: mqtt_broker_shards_unreachable > 0
  builtin: shard_unreachable
  summary: '{{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} does not find the leaders of some shards'
  description: '{{ $labels.pod }} has not found the leader of {{ $value }} shards for more than 10 s (normal: 0).'
  meaning: >-
    The broker serves clients, but has no link to the broker that holds the queues of some of them. Nothing is lost: the
    queues are kept, and their messages are delivered when the link is back.
  steps:
  - if MqttRaftNoLeader fires, follow its page; these shards have no leader at all
  - kubectl -n NAMESPACE logs POD --since=1h --tail=-1 | grep 'leader is not found'; names the shards and how many sessions wait
  - check TCP 7883 from this pod to the others, in both directions
  - if the other brokers reach the shard, kubectl -n NAMESPACE delete pod POD; its clients connect to the others and get their messages there
  avoid: Do not restart the clients one by one; they may come back to the same broker.
  clients: >-
    Clients with a durable session in such a shard stay connected to this broker and get no messages. Publishes to them
    through this broker are not acknowledged.
  resolved: The panel "Unreachable shards" falls to 0, and the log has `the shard's leader is found again`.
  panels: [Unreachable shards, Groups without leader]
  samples:
  - step: 2
    prints: |-
      2026-11-27T03:12:48.514207Z  WARN ...: the shard's leader is not found; its durable sessions here get no deliveries shard=3 sessions=12
- name: MqttMembershipDiverged
  group: consensus
  severity: critical
  for: 3m
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_broker_cluster_members_alive)
    != min by (namespace, mqtt_cluster) (mqtt_broker_cluster_members_alive > 0)
  summary: The brokers of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} do not agree on who is alive
  description: One broker sees {{ $value }} members alive and another sees fewer. The network between them is cut.
  meaning: Part of the cluster cannot reach another part. The brokers without a majority stop serving (MqttNodeFenced).
  steps:
  - mqtt_broker_cluster_members_alive by pod; the broker with the lower value is cut off, or has not joined yet; one with 0 still opens its disk
  - check the network between its node and the others (CNI, NetworkPolicy, firewall)
  - once the network is repaired, the broker gets its lease back by itself
  avoid: Do not restart brokers of the majority side.
  clients: >-
    Clients on the side without a majority get DISCONNECT 0x89 and reconnect. Clients on the other side are served.
  resolved: mqtt_broker_cluster_members_alive is the same on all brokers, and `kubectl get mqc` shows READY n/n.
  panels: [Fenced brokers, Ready brokers]
- name: MqttRaftLeaderFlapping
  group: consensus
  severity: warning
  for: 0s
  threshold: {raise: 4}
  expr: max by (namespace, mqtt_cluster) (increase(mqtt_broker_raft_leader_changes_total[15m])) >= {raise}
  summary: Leaders of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} change too often
  description: A group changed its leader {{ $value | humanize }} times in 15 minutes; {raise} are too many.
  meaning: Each change is a short pause for the clients of that group. Causes are slow disks, too little CPU or a lossy network.
  steps:
  - panel "fsync p99" and panel "CPU" of the same 15 minutes
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'leading the shard'; shows which broker became leader of which shard, and when
  - a rolling upgrade moves leaders on purpose and is no reason to act
  avoid: Do not add brokers before disk and CPU are ruled out.
  clients: >-
    At each change, publishes to sessions of that group and new connections for them wait until the new leader has taken over.
    Nothing is lost.
  resolved: >-
    No more lines `leading the shard` appear while no rollout is under way. The alert clears at most 15 minutes after
    the last change.
  panels: [Raft leaders by broker, fsync p99, CPU]
  samples:
  - step: 2
    prints: |-
      [pod/prod-2/broker] 2026-11-27T03:12:45.331206Z  INFO ...: leading the shard shard=3 term=112
- name: MqttRaftFollowerLag
  group: consensus
  severity: warning
  for: 5m
  threshold: {raise: 5000}
  expr: >-
    (max by (namespace, mqtt_cluster, group) (mqtt_broker_raft_commit_index)
    - on (namespace, mqtt_cluster, group) group_right () mqtt_broker_raft_applied_index) > {raise}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} lags behind
  description: '{{ $labels.pod }} is {{ $value }} entries behind in group {{ $labels.group }}; {raise} are allowed.'
  meaning: That broker would take long to become leader. Messages are safe on the other voters of the group.
  steps:
  - panel "fsync p99" and panel "CPU" of that pod
  - panel "Raft lag"; it falls while the broker catches up after a restart, and grows if its disk or CPU is too slow
  avoid: Do not restart the other brokers while it lags.
  clients: Nothing, while the other brokers run.
  resolved: The panel "Raft lag" falls to 0.
  panels: [Raft lag, fsync p99, CPU]
- name: MqttPeerDeliveryDropped
  group: consensus
  severity: warning
  for: 2m
  threshold: {raise: 0}
  expr: >-
    sum by (namespace, mqtt_cluster, pod)
    (rate(mqtt_broker_messages_dropped_total{reason="peer_unreachable"}[5m])) > {raise}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} drops messages for other brokers
  description: '{{ $labels.pod }} drops {{ $value | humanize }} QoS 0 messages a second that are for clients of other brokers; {raise} are allowed.'
  meaning: >-
    The broker does not reach another one, or the leader of a shard. QoS 0 messages for clients there are dropped; messages
    at QoS 1 and 2 are kept and their publishers wait. After the crash of a broker, or a move of leaders during a rollout, the alert lasts a few minutes; if it lasts
    longer, the network between two brokers is cut.
  steps:
  - kubectl -n NAMESPACE get pods -l covey.io/cluster=CLUSTER -o wide; is a broker down, or was one restarted a few minutes ago
  - mqtt_broker_cluster_members_alive by pod; two brokers that see fewer members than the third do not reach each other
  - check TCP 7883 between the pods, in both directions (NetworkPolicy, firewall of the machine, CNI)
  avoid: Do not restart the brokers that report it.
  clients: Subscribers at QoS 0 that are connected to another broker miss messages.
  resolved: The panel "Dropped by reason" shows none for peer_unreachable, and the alert clears 5 minutes later.
  panels: [Dropped by reason, Ready brokers]
- name: MqttSessionMissedMessages
  group: messages
  severity: critical
  for: 0s
  threshold: {raise: 0}
  expr: >-
    sum by (namespace, mqtt_cluster)
    (increase(mqtt_broker_messages_dropped_total{qos=~"1|2",reason="queue_full"}[5m])) > {raise}
  builtin: messages_missed
  summary: A full queue of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} missed messages
  description: About {{ $value | humanize }} QoS 1/2 messages found a full session queue in 5 minutes; {raise} are allowed.
  meaning: >-
    A durable session reached its queue limit and refused new messages. What is queued stays queued; the refused messages are
    missing in that session. An MQTT 5 client is told their number in its next CONNACK.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'full queues did not take messages'; when, and how many; the line names no client
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'full queue missed messages'; a session that missed some has connected again, and the line names its client id
  - start the consumer; if it is too slow, add clients with the same shared subscription (`$share/<name>/<filter>`)
  - a session that is not needed any more ends when a client connects once as its user, with its client id and CleanStart 1
  - raise sessions.maxQueuedMessages or sessions.maxQueuedBytes if the backlog is legitimate; this rolls the pods, and a session gets the new limit at its next CONNECT, a shared subscription at the next SUBSCRIBE of a member
  - raise resources.limits.memory if the log says `the queues of a node with this shard are near their memory limit`
  - raise sessions.maxQueuedBytesPerUser if the log says `the queues of a user are near`; the line names the user, whose other sessions may hold the backlog
  avoid: Do not restart brokers; queues survive, and nothing is gained.
  clients: >-
    The owner of the full session does not get the messages that were published while it was full, now or later. Other
    subscribers get them. A publisher whose message no session could take gets 0x97; a 3.1.1 publisher is disconnected
    without an acknowledgement. In both cases it still has the message.
  resolved: >-
    The line `full queues did not take messages` no longer appears, and the panel "Fullest session queue" falls. The
    alert clears 5 minutes after the last miss. The missed messages do not come back: tell the owner of the client.
  panels: [Fullest session queue, Queued messages, Dropped by reason]
  samples:
  - step: 1
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  WARN ...: full queues did not take messages count=12
  - step: 2
    prints: |-
      [pod/prod-2/broker] 2026-11-27T03:15:02.118744Z  INFO connection{peer=10.244.3.40 client_id=deploy.one}: ...: the session's full queue missed messages client_id=deploy.one missed=12
- name: MqttMessagesDropped
  group: messages
  severity: warning
  for: 5m
  threshold: {raise: 0.1}
  expr: >-
    sum by (namespace, mqtt_cluster, reason)
    (rate(mqtt_broker_messages_dropped_total{reason=~"qos0_slow|too_large|publish_queue_full|no_room"}[5m])) > {raise}
    or sum by (namespace, mqtt_cluster, reason)
    (rate(mqtt_broker_messages_dropped_total{qos=~"1|2",reason="too_large"}[10m])) > 0
    or sum by (namespace, mqtt_cluster, reason)
    (rate(mqtt_broker_messages_dropped_total{reason="session_ended"}[10m])) > {raise}
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} drops messages ({{ $labels.reason }})'
  description: '{{ $value | humanize }} messages a second are dropped for {{ $labels.reason }}; {raise} are allowed. For too_large, one message of QoS 1 or 2 is enough.'
  meaning: >-
    Messages are dropped continuously, because a subscriber reads QoS 0 too slowly or accepts only smaller packets, or because
    the brokers do not keep up with the publishers or have no room for retained messages. A single message of QoS 1 or 2 that is too
    large for its subscriber raises the alert too, because its publisher has got an acknowledgement. For the messages of sessions
    that have ended, the threshold applies to the last 10 minutes. By default that is about 60 messages in the whole cluster.
  steps:
  - panel "Dropped by reason" shows the reason
  - qos0_slow means that subscribers read QoS 0 too slowly; too_large means that a message is larger than the Maximum Packet Size of its subscriber
  - publish_queue_full means that QoS 0 messages come faster than a shard or another broker takes them, or wait behind retained or QoS 2 publishes of their client; look at the CPU of the brokers, the network between them, and MqttFsyncSlow
  - no_room means that retained messages of QoS 0 are neither stored nor delivered, or that wills reach no queue; see MqttRetainedNearLimit and MqttStorageLow
  - session_ended means that a durable session or a shared subscription has [ended](../sessions.md#durable-or-transient) with messages in its queue; its client was offline beyond its expiry, or connects with Clean Start
  - queue_full and peer_unreachable have alerts of their own (MqttSessionMissedMessages, MqttPeerDeliveryDropped)
  avoid: Do not raise limits before the client that causes it is known.
  clients: >-
    Subscribers at QoS 0 miss messages (qos0_slow, publish_queue_full, no_room). A subscriber whose Maximum Packet Size is too
    small does not get the large messages (too_large), at any QoS. The messages of a session that has ended are lost (session_ended),
    and their publishers have to send them again.
  resolved: The panel "Dropped by reason" shows no such drops for 10 minutes.
  panels: [Dropped by reason, Publishes sent]
- name: MqttPublishStalled
  group: messages
  severity: critical
  for: 30s
  threshold: {raise: 0}
  expr: mqtt_broker_publish_stalled > {raise}
  summary: Publishers on {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} wait for their acknowledgements
  description: '{{ $value }} publishes on {{ $labels.pod }} have waited for more than two seconds; {raise} are allowed.'
  meaning: >-
    A group cannot commit, or a broker with matching subscribers is not reached, so that publishes at QoS 1 and 2 are not
    acknowledged. Nothing is lost: publishers keep their messages and are acknowledged when a majority is back.
  steps:
  - if MqttRaftNoLeader fires, follow its page
  - if MqttStorageLow or MqttFsyncSlow fires, follow its page; a full or slow disk delays acknowledgements too
  - kubectl -n NAMESPACE get pods -l covey.io/cluster=CLUSTER -o wide
  avoid: Do not restart publishers; they keep what was not acknowledged.
  clients: >-
    Publishers wait for PUBACK or PUBREC, and send nothing more once they have as many unacknowledged as the broker takes.
  resolved: The panel "Waiting publishes" falls to 0.
  panels: [Waiting publishes, Delivery p99, Groups without leader]
- name: MqttSlowConsumers
  group: messages
  severity: warning
  for: 10m
  threshold: {raise: 0}
  expr: sum by (namespace, mqtt_cluster) (mqtt_broker_slow_consumers) > {raise}
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has slow consumers'
  description: '{{ $value }} connected clients or shared subscriptions have left a message unacknowledged for more than 30 seconds; {raise} are normal.'
  meaning: >-
    For 10 minutes there have been clients with a durable session that are connected and read more slowly than others
    publish for them, or do not acknowledge. A shared subscription counts too, also while none of its members is connected.
    Their queues grow until they are full.
  steps:
  - panel "Fullest session queue"; no log line and no metric names the client
  - if no member of a shared subscription is connected, start one
  - find out what the client waits for, or add clients with the same shared subscription (`$share/<name>/<filter>`)
  avoid: Do not raise queue limits first; that only delays the overflow.
  clients: >-
    These clients get their messages late. When a queue is full, its owner starts to miss messages.
  resolved: The panel "Slow consumers" falls to 0.
  panels: [Slow consumers, Fullest session queue, Queued messages]
- name: MqttSlowClientsDisconnected
  group: messages
  severity: warning
  for: 0s
  threshold: {raise: 0}
  expr: >-
    sum by (namespace, mqtt_cluster, reason)
    (increase(mqtt_broker_connections_closed_total{reason=~"queue_full|write_timeout|memory_limit"}[5m])) > {raise}
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} disconnected clients that fell behind ({{ $labels.reason }})'
  description: About {{ $value | humanize }} connections were closed in 5 minutes for {{ $labels.reason }}; {raise} are allowed.
  meaning: >-
    Clients read or acknowledge more slowly than others publish for them. A transient session ends with its connection, so
    its queued messages are lost, although their publishers have an acknowledgement. A durable session keeps its messages.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'connection closed' | grep -e queue_full -e write_timeout -e memory_limit; address and id of each client
  - queue_full means that more than 1,000 messages or 1 MiB waited for a transient session, and its client stopped acknowledging, stayed behind for 10 minutes, or needed more room than the memory limit of the broker gives a burst; it can also mean that a client has left a message unacknowledged until its packet id was needed again
  - write_timeout means that the socket of a client was full for 10 seconds; the client hangs, or its network is gone while messages keep coming
  - memory_limit means that all connections of the broker together hold too much; see mqtt_broker_buffered_bytes, which leaves out their bytes in TLS and in the kernel, and raise the memory limit of the brokers
  - give a client that must not miss messages a durable session (Session Expiry above 0, or Clean Session 0), and find out what it waits for
  avoid: Do not restart brokers; that ends all their transient sessions.
  clients: DISCONNECT 0x97 (3.1.1 clients, and those that read nothing, are closed). Their wills are published.
  resolved: >-
    The panel "Connections opened and closed" shows none for these reasons; the alert clears 5 minutes later.
  panels: [Connections opened and closed]
  samples:
  - step: 1
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  INFO connection{peer=10.244.3.40 client_id=line-7-a}: ...: connection closed reason="queue_full" code=151 detail=session queue is full
- name: MqttDeliveryLatencyHigh
  group: messages
  severity: warning
  for: 10m
  threshold: {raise: 1}
  expr: >-
    histogram_quantile(0.99, sum by (namespace, mqtt_cluster, le)
    (rate(mqtt_broker_delivery_duration_seconds_bucket[5m]))) > {raise}
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} delivers late'
  description: 1 % of the messages need more than {{ $value | humanizeDuration }} until the sessions have them; {raise} s is the limit.
  meaning: >-
    Publishers at QoS 1 or 2 wait too long. A broker acknowledges a message when it has stored it for all matching sessions. The
    time that a subscriber takes to read does not count.
  steps:
  - panels "fsync p99" and "CPU"; QoS 1 and 2 wait for disks
  - check whether one broker leads most of the groups (panel "Raft leaders by broker")
  avoid: Do not add subscribers to make it faster.
  clients: >-
    Publishers are acknowledged late, and subscribers get their messages late.
  resolved: The panel "Delivery p99" is below {raise} s.
  panels: [Delivery p99, fsync p99, CPU, Raft leaders by broker]
- name: MqttSessionQueueNearLimit
  group: messages
  severity: warning
  for: 5m
  threshold: {raise: 0.8}
  expr: max by (namespace, mqtt_cluster, pod) (mqtt_broker_session_queue_fill_ratio_max) > {raise}
  summary: A session queue on {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is nearly full
  description: The fullest queue is at {{ $value | humanizePercentage }} of its limit; above {raise} (as a ratio) messages will soon be missed.
  meaning: A consumer is away or slower than its publishers. If nothing changes, MqttSessionMissedMessages is next.
  steps:
  - panel "Fullest session queue"; no metric and no log line names the session before it is full
  - find the consumers that are offline or slow, and start them
  - a session that is not needed any more ends when a client connects once as its user, with its client id and CleanStart 1
  avoid: Do not wait for it to fill up.
  clients: Nothing yet. When the queue is full, its owner starts to miss messages.
  resolved: The panel "Fullest session queue" is below {raise}.
  panels: [Fullest session queue, Queued messages]
- name: MqttBacklogGrowing
  group: messages
  severity: info
  for: 30m
  threshold: {raise: 10000}
  expr: >-
    deriv(sum by (namespace, mqtt_cluster) (mqtt_broker_queued_messages)[30m:1m]) > 0
    and sum by (namespace, mqtt_cluster) (mqtt_broker_queued_messages) > {raise}
  summary: The backlog of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} grows
  description: It grows by {{ $value | humanize }} messages a second, measured over 30 minutes, and is above {raise}.
  meaning: Consumers as a whole do not keep up, or they are offline and their sessions have a long expiry.
  steps:
  - panel "Queued messages" over the last day
  - look for consumers that are offline, and for a session expiry that is longer than they need
  avoid: Do not shorten expiry without asking the owners; what expires is gone.
  clients: Nothing yet. Consumers that come back have a longer queue to read.
  resolved: The panel "Queued messages" falls for 30 minutes, or all queues together have fewer than {raise} messages.
  panels: [Queued messages, Fullest session queue]
- name: MqttRetainedNearLimit
  group: messages
  severity: warning
  for: 5m
  threshold: {raise: 0.8}
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_broker_retained_bytes / (mqtt_broker_retained_bytes_limit > 0)) > {raise}
  summary: The retained messages of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} are near their limit
  description: They fill {{ $value | humanizePercentage }} of mqtt.maxRetainedBytes; above {raise} (as a ratio) new ones will soon be refused.
  meaning: Every topic with a retained message needs room on every broker. At the limit, a message for a new topic is refused.
  steps:
  - panel "Retained messages" over the last week shows since when they grow
  - look for clients that publish with the retain flag to topics that contain an id or a time
  - a retained message is deleted by a publish with an empty payload and the retain flag to its topic; one with a message expiry ends by itself
  - raise mqtt.maxRetainedBytes if they are needed; every broker holds all of them in memory. This rolls the pods
  avoid: Do not raise the limit above what the memory of the brokers has room for.
  clients: >-
    Nothing yet. At the limit a retained publish gets 0x97 (3.1.1: the client is disconnected).
  resolved: The panel "Retained messages, fill" is below the threshold.
  panels: ['Retained messages, fill', Retained messages, Memory]
- name: MqttSessionMemoryNearLimit
  group: messages
  severity: warning
  for: 5m
  threshold: {raise: 0.8}
  expr: >-
    max by (namespace, mqtt_cluster, kind)
    (mqtt_broker_session_memory_bytes / (mqtt_broker_session_memory_bytes_limit > 0)) > {raise}
  summary: The memory for {{ $labels.kind }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is nearly used up
  description: >-
    The fullest broker or shard is at {{ $value | humanizePercentage }} of the limit for {{ $labels.kind }}; above {raise}
    (as a ratio) refusals will soon begin.
  meaning: >-
    Durable sessions, subscriptions, the index of queues, and wills each have a part of resources.limits.memory, and the label kind says which
    is nearly used up. Each broker has a limit for transient_subscriptions and one for queues. Each shard has a limit for
    durable_sessions, one for durable_subscriptions and one for wills, so one full shard refuses its clients while others have room.
    The kind hints counts messages for the transient sessions of a broker that the others do not reach.
  steps:
  - panel "Session memory, fill" over the last week shows which kind grows, on which broker, and since when
  - for queues, start the consumers that are offline or slow
  - for durable_sessions, look for clients that take a new client id at each start, and lower sessions.expiryMax
  - for subscriptions, look for clients that subscribe to filters with an id or a time and never unsubscribe; for wills, look for large payloads
  - a session that is not needed any more ends when a client connects once as its user, with its client id and CleanStart 1
  - raise resources.limits.memory if all of it is needed; every limit grows in proportion. This rolls the pods
  avoid: Do not restart brokers. Durable subscriptions, queues and wills survive that, and transient clients subscribe again.
  clients: >-
    Nothing yet. At the limit a new subscription gets SUBACK 0x97, and a CONNECT with a new durable session or a new will above 1 KiB gets CONNACK
    0x97 (with any new will at twice the limit). For queues, offline sessions and long queues miss messages, and a publisher
    whose message no session takes gets 0x97.
  resolved: The panel "Session memory, fill" is below {raise}.
  panels: ['Session memory, fill', Queued messages, Sessions]
- name: MqttConnectionsNearLimit
  group: clients
  severity: warning
  for: 5m
  threshold: {raise: 0.85}
  expr: >-
    sum by (namespace, mqtt_cluster, pod) (mqtt_broker_connections)
    / max by (namespace, mqtt_cluster, pod) (mqtt_broker_connections_limit) > {raise}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is nearly full of connections
  description: '{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its connections; the limit of this alert is {raise} (as a ratio).'
  meaning: This broker will soon refuse new clients.
  steps:
  - check whether the load is uneven over the brokers (panel "Connections by broker")
  - raise mqtt.maxConnectionsPerNode if memory allows, or scale out
  avoid: Do not restart the broker; its clients would connect to the others and fill those.
  clients: >-
    Nothing yet. At the limit, new clients of this broker get CONNACK 0x97 (3.1.1: return code 3).
  resolved: The panel "Connections by broker" is below {raise} of the limit on every broker.
  panels: [Connections by broker, Memory]
- name: MqttConnectionChurn
  group: clients
  severity: warning
  for: 10m
  threshold: {raise: 0.1}
  expr: >-
    (sum by (namespace, mqtt_cluster) (rate(mqtt_broker_connections_opened_total[5m]))
    + sum by (namespace, mqtt_cluster) (rate(mqtt_broker_connections_closed_total[5m])))
    / sum by (namespace, mqtt_cluster) (mqtt_broker_connections) > {raise}
    and sum by (namespace, mqtt_cluster) (mqtt_broker_connections) >= 100
  summary: Clients of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} come and go
  description: Each second {{ $value | humanizePercentage }} of the connections are opened or closed; above {raise} (as a ratio) is a reconnect loop.
  meaning: Many clients connect, are closed and connect again.
  steps:
  - panel "Connections opened and closed" shows the reason
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'connection closed'; shows the clients and the reason, in the last hour
  - keepalive_timeout suggests a load balancer with an idle timeout; taken_over suggests two devices with one client id
  avoid: Do not add brokers; a reconnect loop costs them as much as before.
  clients: >-
    Clients are connected only for short times. Durable sessions keep their messages meanwhile; transient sessions do
    not.
  resolved: The panel "Connections opened and closed" shows few of them, compared with the connections that are open.
  panels: [Connections opened and closed, Connections]
  samples:
  - step: 2
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  INFO connection{peer=10.244.3.40 client_id=line-7-a}: ...: connection closed reason="keepalive_timeout" code=141 detail=keep alive timed out
- name: MqttSessionTakeoverStorm
  group: clients
  severity: warning
  for: 10m
  threshold: {raise: 0.5}
  expr: sum by (namespace, mqtt_cluster) (rate(mqtt_broker_sessions_kicked_total{reason="taken_over"}[5m])) > {raise}
  summary: Clients of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} throw each other out
  description: '{{ $value | humanize }} sessions a second are taken over; {raise} are allowed.'
  meaning: Two or more devices use the same client id and disconnect each other in turns.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'connection closed' | grep taken_over; address and client id of the connection that lost
  - give each device a client id of its own; the two connections belong to the same user, since another user gets 0x85 for this client id
  avoid: Do not change the keep alive; it is not the cause.
  clients: >-
    The clients that share a client id get DISCONNECT 0x8E in turns (3.1.1: the connection is closed). Each gets a part
    of the messages.
  resolved: The panel "Connections opened and closed" shows no more closes with reason taken_over.
  panels: [Connections opened and closed]
  samples:
  - step: 1
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  INFO connection{peer=10.244.3.40 client_id=line-7-a}: ...: connection closed reason="taken_over" code=142 detail=session taken over
- name: MqttConnectionsRejected
  group: clients
  severity: warning
  for: 0s
  threshold: {raise: 0}
  expr: >-
    sum by (namespace, mqtt_cluster, reason)
    (increase(mqtt_broker_connections_rejected_total{reason=~"overload|connection_limit"}[5m])) > {raise}
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} turned clients away ({{ $labels.reason }})'
  description: About {{ $value | humanize }} connections were refused in 5 minutes for {{ $labels.reason }}; {raise} are allowed.
  meaning: A limit of the broker, not of the client, was reached.
  steps:
  - for connection_limit, see MqttConnectionsNearLimit
  - overload means nearly full memory (the log says so), too many sockets without a CONNECT, too many passwords that wait to be checked, or an address that failed too often; panel "Logins by result" shows the last two as busy and rate_limit
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'connection refused'; shows the addresses; a socket that is closed at once has no line, and a line with `role` is of the peer or admin port
  avoid: Do not restart brokers during a reconnect storm; all their clients would come again.
  clients: >-
    connection_limit: CONNACK 0x97 (3.1.1: return code 3). overload: CONNACK 0x89 (3.1.1: return code 3), or the socket
    is closed without an answer.
  resolved: >-
    The counter mqtt_broker_connections_rejected_total no longer grows for these reasons; the alert clears 5 minutes
    later.
  panels: [Connections opened and closed, Logins by result, Connections by broker]
  samples:
  - step: 3
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  INFO connection{peer=10.244.3.40 client_id=line-7-a}: ...: connection refused reason="overload" detail=not authenticated
- name: MqttAuthFailures
  group: clients
  severity: warning
  for: 5m
  threshold: {raise: 0.2}
  expr: >-
    sum by (namespace, mqtt_cluster) (rate(mqtt_broker_auth_total{result!="success"}[5m]))
    / sum by (namespace, mqtt_cluster) (rate(mqtt_broker_auth_total[5m])) > {raise}
    and sum by (namespace, mqtt_cluster) (rate(mqtt_broker_auth_total{result!="success"}[5m])) > 1
  summary: Many logins at {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} fail
  description: '{{ $value | humanizePercentage }} of the logins fail; above {raise} (as a ratio) and 1 a second is not normal.'
  meaning: >-
    Somebody guesses passwords, or a password, a certificate or the keys of tokens were changed and clients still use the
    old ones.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'connection refused'; address and client id; the user name is not logged, and a line with `role` is of the peer or admin port
  - kubectl -n NAMESPACE get mqu; look for a user that is not ready or was changed lately
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'the token of a client is refused'; with authentication.jwt, names the user and the problem
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'in the database'; with authentication.sql, names the users whose rows cannot be used. If the database does not answer, see MqttAuthenticationSourceDown
  - the command [covey denials](../access.md#why-is-this-client-refused) shows the latest refused logins, with the user names that the clients have sent
  avoid: Do not open anonymous access to get clients going.
  clients: >-
    CONNACK 0x86 for a wrong user name or password, 0x87 for a client id that the user may not take, 0x89 for an address
    that failed too often (3.1.1: return codes 4, 5 and 3). Other clients are served.
  resolved: The panel "Logins by result" shows mostly success.
  panels: [Logins by result]
  samples:
  - step: 1
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  INFO connection{peer=10.244.3.40 client_id=line-7-a}: ...: connection refused reason="auth" detail=not authenticated
  - step: 2
    prints: |-
      NAME       CLUSTER   READY   SYNCED   CLIENTS   AGE
      worker     prod      True    3/3      2         41d
- name: MqttAuthenticationSourceDown
  group: clients
  severity: critical
  for: 1m
  expr: max by (namespace, mqtt_cluster, source) (mqtt_broker_auth_source_down) == 1
  summary: A source of users ({{ $labels.source }}) does not answer {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
  description: A broker has got no answer from the database in authentication.sql (sql), the service in authentication.http (http) or the issuer at authentication.jwt.jwksUrl (jwks) for a minute (mqtt_broker_auth_source_down is {{ $value }}). Clients with users there cannot connect; tokens are verified with the known keys for a day.
  meaning: >-
    The server is down or slow, or cannot be reached; or the database refuses the broker's password or one of the two queries.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'of users does not answer'; the error says which of these it is
  - kubectl -n NAMESPACE get mqc CLUSTER -o jsonpath='{.spec.authentication}'; the server, the Secret with the credentials, and the queries
  - for a database, try the queries as that user, with a user name in place of %u; a table or a column may have another name, or the user may lack the right to read it
  avoid: Do not delete broker pods. Connected clients keep their rules, and could not connect again.
  clients: >-
    CONNACK 0x88 (3.1.1: return code 3) for users of that server. Clients that are connected go on with the rules that were
    read last, and users with an MqttUser are not affected. Tokens get 0x88 after a day, or at a broker that has restarted.
  resolved: mqtt_broker_auth_source_down is 0 on every broker. Clients connect by themselves.
  panels: [Logins by result]
  samples:
  - step: 1
    prints: |-
      [pod/prod-0/broker] 2026-11-27T03:12:45.331206Z  WARN ...: the database of users does not answer, new clients are refused error=failed to reach the database: ...
- name: MqttAclDenied
  group: clients
  severity: warning
  for: 10m
  threshold: {raise: 1}
  expr: sum by (namespace, mqtt_cluster, action) (rate(mqtt_broker_acl_denied_total[5m])) > {raise}
  summary: Clients of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} try what they may not ({{ $labels.action }})
  description: '{{ $value | humanize }} denials a second for {{ $labels.action }}; {raise} are allowed.'
  meaning: A client was changed and its rules were not, or rules were changed and the clients that need them were not.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'connection closed' | grep 'publish is not allowed'; clients that were disconnected for a denied publish (QoS 0, and MQTT 3.1.1)
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'denied by the access rules'; user, action, topic and rule of each denial, once per connection
  - the command [covey can-i](../access.md#why-is-this-client-refused) names the rule that decides, in the MqttUser or in an MqttAcl that selects it
  - the command [covey denials](../access.md#why-is-this-client-refused) shows the latest denials of all brokers, with user, client id, topic and rule
  avoid: Do not grant "#" to silence it.
  clients: >-
    A publish gets PUBACK or PUBREC 0x87; at QoS 0 and in 3.1.1 the client is disconnected. A subscription gets SUBACK
    0x87 (3.1.1: 0x80). A rule with onDenial keeps or ends the connection instead.
  resolved: >-
    mqtt_broker_acl_denied_total grows by at most {raise} a second. The panel "Access decisions" can show more, because it includes
    filters that are granted in part.
  panels: [Access decisions]
- name: MqttSubscriptionsRevoked
  group: clients
  severity: warning
  for: 0s
  threshold: {raise: 0}
  expr: >-
    sum by (namespace, mqtt_cluster)
    (increase(mqtt_broker_acl_subscriptions_revoked_total[5m])) > {raise}
  builtin: subscriptions_revoked
  summary: The access rules of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} have removed subscriptions
  description: About {{ $value | humanize }} subscriptions were removed in 5 minutes, and their clients were not told; {raise} are allowed.
  meaning: >-
    The rules no longer allow subscriptions that clients had made, so the brokers have removed them. If you have taken
    that right away on purpose, nothing is to be done. Otherwise a client is connected and waits for messages that do not come.
  steps:
  - kubectl -n NAMESPACE logs -l covey.io/cluster=CLUSTER --since=1h --tail=-1 --prefix | grep 'subscriptions revoked'; each line names the client id and one of its filters
  - the command [covey can-i](../access.md#why-is-this-client-refused) names the rule that decides now
  - correct the MqttUser, the MqttAcl, the database or the token
  - restart each of these clients, so that it subscribes again; one that relies on Session Present needs a Clean Start
  avoid: Do not stop after the correction of the rules. That brings no subscription back.
  clients: >-
    They stay connected, and get no messages of these subscriptions. What was queued for them and is now denied is dropped.
  resolved: >-
    The clients have subscribed again. The alert clears 5 minutes after the last removal, also if they have not.
  panels: [Dropped by reason]
- name: MqttAclNotSynced
  group: clients
  severity: critical
  for: 5m
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_operator_acl_revision)
    != on (namespace, mqtt_cluster) group_right () mqtt_broker_acl_revision
  builtin: acl_not_synced
  labels: {reason: revision}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} enforces other access rules than it should
  description: The operator's access revision is {{ $value }} and {{ $labels.pod }} has enforced another one for 5 minutes.
  meaning: A right that was revoked still works on that broker, or one that was granted does not.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; condition AclSynced
  - kubectl -n NAMESPACE logs POD --tail=-1 | grep 'access document'; the revisions that it enforces or refused
  - check that the operator reaches TCP 7884 of that pod (NetworkPolicy)
  avoid: Do not edit the access Secret by hand; the operator owns it.
  clients: Clients of that broker are judged by older rules than clients of the others.
  resolved: AclSynced in `kubectl describe mqc` is True with reason AllNodesEnforce.
  panels: [Access revision, Brokers behind on access rules]
  samples:
  - step: 1
    prints: |-
      Message:               waiting for prod-1 to enforce ... r185:02bd
      Observed Generation:   7
      Reason:                NodesBehind
      Status:                False
      Type:                  AclSynced
  - step: 2
    prints: |-
      2026-11-27T03:12:45.331206Z  INFO ...: access document enforced revision=r184:9af3 users=12 rules=31
- name: MqttAclNotSynced
  group: clients
  severity: critical
  for: 0s
  threshold: {raise: 0}
  expr: mqtt_broker_acl_rejected_revision > {raise}
  builtin: acl_rejected
  labels: {reason: rejected}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} refused an access document
  description: '{{ $labels.pod }} refused access revision {{ $value }} (must be {raise}) and goes on with the rules before it.'
  meaning: The newest access document is not usable, so the broker keeps the rules that it has.
  steps:
  - kubectl -n NAMESPACE logs POD --tail=-1 | grep 'access document refused'; shows what is wrong with the document
  - check that the operator runs; it replaces a damaged document by itself
  - look up who wrote the access Secret (metadata.managedFields)
  avoid: Do not edit the access Secret by hand; the operator owns it.
  clients: >-
    The earlier rules stay in force on that broker. Users and rights of the refused
    revision do not exist there, and revoked ones still do.
    The broker answers CONNACK 0x88 if its rules deny a subscription of a resumed session and another broker has newer rules.
  resolved: mqtt_broker_acl_rejected_revision is 0, and AclSynced is True with reason AllNodesEnforce.
  panels: [Access revision, Brokers behind on access rules]
  samples:
  - step: 1
    prints: |-
      2026-11-27T03:12:45.331206Z  WARN ...: access document refused, the rules in force stay revision=185 error=...
- name: MqttNodeCpuHigh
  group: node
  severity: warning
  for: 10m
  threshold: {raise: 0.9, clear: 0.8}
  expr: >-
    rate(process_cpu_seconds_total{job="mqtt-broker"}[5m])
    / (mqtt_broker_cpu_limit_cores > 0) > {raise}
  builtin: cpu_high
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is short of CPU
  description: '{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its CPU; above {raise} (as a ratio) it is throttled.'
  meaning: Latency grows, and a broker that renews its lease too late stops serving.
  steps:
  - panel "CPU" shows whether it is one broker or all
  - panel "CPU throttled" shows for which part of the time the kernel stops the broker
  - one broker means uneven connections or a busy group that it leads; all means that the limit is too low or that brokers are missing
  avoid: Do not wait; a throttled broker may lose its lease.
  clients: Higher latency. If the broker cannot renew its lease in time, its clients are closed (MqttNodeFenced).
  resolved: The panel "CPU" is below {raise}. The operator's own alert clears below {clear}.
  panels: [CPU, CPU throttled, Connections by broker, Raft leaders by broker]
- name: MqttMemoryNearWatermark
  group: node
  severity: warning
  for: 1m
  threshold: {raise: 0.9}
  expr: >-
    mqtt_broker_memory_anonymous_bytes / (mqtt_broker_memory_watermark_bytes > 0) > {raise}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is near its memory watermark
  description: >-
    {{ $labels.pod }} is at {{ $value | humanizePercentage }} of its watermark; above {raise} (as a ratio) the cluster may refuse
    new sessions, subscriptions, wills and retained messages.
  meaning: >-
    The watermark is five eighths of resources.limits.memory. While one broker is above it, durable sessions, their subscriptions,
    wills and retained messages may grow by only a sixteenth of their limits, on all brokers. Transient subscriptions have a quarter of
    their limit, and so have the buffers of that broker. Queues keep their limit. This ends below nine tenths of the watermark.
  steps:
  - kubectl -n NAMESPACE logs POD --since=24h --tail=-1 | grep 'the memory is'; the last line says whether this broker has lowered the limits
  - panels "Session memory, fill", "Retained messages, fill" and "Connections by broker" show what has grown
  - raise resources.limits.memory if all of it is needed; this rolls the pods
  - otherwise ban the client that takes it, and remove its state as MqttSessionMemoryNearLimit and MqttRetainedNearLimit describe
  avoid: Do not restart the broker. It loads its sessions and retained messages again, and its transient clients may be unable to subscribe again.
  clients: >-
    Nothing until the broker exceeds the watermark. From then on, a kind of state that has used up its room is refused as at its limit. A new subscription gets
    SUBACK 0x97, a CONNECT with a new durable session or a new will gets CONNACK 0x97, and a retained publish to a new topic gets 0x97.
    Queued messages are delivered. Slow clients of that broker are disconnected sooner, and so are others with large buffers if all connections hold more than an eighth of the limit.
  resolved: The panel "Memory watermark" is below {raise}, and the log says `the memory is below its watermark again` if it was above.
  panels: [Memory watermark, 'Session memory, fill', 'Retained messages, fill', Connections by broker]
- name: MqttNodeMemoryHigh
  group: node
  severity: warning
  for: 5m
  threshold: {raise: 0.85, clear: 0.8}
  expr: >-
    mqtt_broker_memory_used_bytes / (mqtt_broker_memory_limit_bytes > 0) > {raise}
  builtin: memory_high
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is short of memory
  description: '{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its memory; above {raise} (as a ratio) the kernel may kill it.'
  meaning: Connections, queues or retained messages grow. At the limit the kernel ends the process; acknowledged messages survive that.
  steps:
  - panels "Connections by broker", "Queued messages" and "Retained messages" show what grew with the memory
  - raise resources.limits.memory; this rolls the pods. More brokers help against connections, not against retained messages, which every broker holds
  avoid: Do not restart it for relief; the reconnecting clients need more memory than before.
  clients: >-
    Nothing yet. If the kernel kills the process, its clients are disconnected and reconnect to the other brokers.
  resolved: The panel "Memory" is below {raise}. The operator's own alert clears below {clear}.
  panels: [Memory, Resident memory, Retained messages, Queued messages]
- name: MqttStorageLow
  group: node
  severity: critical
  for: 1m
  threshold: {raise: 0.2, clear: 0.25}
  expr: mqtt_broker_storage_free_bytes / mqtt_broker_storage_capacity_bytes < {raise}
  builtin: storage_low
  summary: The disk of {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is nearly full
  description: '{{ $value | humanizePercentage }} of the disk is free; below {raise} (as a ratio) act. A full disk ends the broker.'
  meaning: >-
    The free part of the disk is below {raise}. When it is below storage.reserve, 10 % by default, the broker refuses messages
    that it would have to store. If queues have filled the disk, the other brokers refuse messages for its shards too.
    What is queued is still delivered, and its space comes back. What was acknowledged is kept.
  steps:
  - panel "Queued messages" shows whether a backlog is the reason
  - start the consumers, so that they read their queues
  - a session that is not needed any more ends when a client connects once as its user, with its client id and CleanStart 1
  - kubectl -n NAMESPACE edit mqc CLUSTER; raise storage.size, where the storage class allows it. Condition Resizing says how far that is
  avoid: Do not delete files in the data directory.
  clients: >-
    Nothing yet. Below storage.reserve publishers at QoS 1 and 2 get 0x97, and those of MQTT 3.1.1 are disconnected.
  resolved: The panel "Storage free" is above {raise}. The operator's own alert clears above {clear}.
  panels: [Storage free, Queued messages]
- name: MqttStorageFillsIn24h
  group: node
  severity: warning
  for: 1h
  threshold: {raise: 0.4}
  expr: >-
    predict_linear(mqtt_broker_storage_free_bytes[6h], 86400) < 0
    and mqtt_broker_storage_free_bytes / mqtt_broker_storage_capacity_bytes < {raise}
  summary: The disk of {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} will be full within a day
  description: >-
    At the pace of the last 6 hours {{ $value | humanize1024 }}B would be free in 24 hours, and less than {raise} (as a ratio) is free now.
  meaning: Free space falls steadily, because the backlog or the retained messages grow.
  steps:
  - panels "Queued messages" and "Storage free" over a week
  - look for consumers that are gone for good, and at the expiry of their sessions and messages
  - kubectl -n NAMESPACE edit mqc CLUSTER; raise storage.size in time, where the storage class allows it
  avoid: Do not delete files in the data directory.
  clients: Nothing yet.
  resolved: The panel "Storage free" no longer falls, or is above {raise}.
  panels: [Storage free, Queued messages]
- name: MqttFsyncSlow
  group: node
  severity: warning
  for: 10m
  threshold: {raise: 0.5}
  expr: >-
    histogram_quantile(0.99, sum by (namespace, mqtt_cluster, pod, le)
    (rate(mqtt_broker_storage_fsync_duration_seconds_bucket[5m]))) > {raise}
  summary: The disk of {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is slow
  description: 1 % of its fsyncs take longer than {{ $value | humanizeDuration }}; {raise} s is the limit.
  meaning: Every acknowledgement waits for an fsync on a majority of disks. A slow disk delays the groups that the broker leads, and can cause elections.
  steps:
  - check the storage class and its burst limits, and other writers on the same machine
  - one slow disk in three is tolerated, two are not; the groups that its broker leads write no more bytes than it does
  avoid: Do not use network file systems for the data volume.
  clients: Acknowledgements at QoS 1 and 2 are late, and so are new connections. If two of three disks are slow, all of them are.
  resolved: The panel "fsync p99" is below {raise} s.
  panels: [fsync p99, Raft leaders by broker]
- name: MqttFileDescriptorsNearLimit
  group: node
  severity: warning
  for: 10m
  threshold: {raise: 0.8}
  expr: process_open_fds{job="mqtt-broker"} / process_max_fds{job="mqtt-broker"} > {raise}
  summary: Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is short of file descriptors
  description: '{{ $value | humanizePercentage }} of the descriptors are in use; {raise} (as a ratio) is the limit of this alert.'
  meaning: From seven eighths of the limit on no client can connect. The rest is kept for files and for other brokers.
  steps:
  - compare with the number of connections; far more descriptors than connections are a leak; report it
  - raise the limit of the container runtime (LimitNOFILE)
  avoid: Do not ignore it; without a free descriptor a log segment cannot be opened, and the process ends.
  clients: Nothing yet. From seven eighths of the limit on new connections are closed, counted as overload.
  resolved: The panel "Open file descriptors" is below the threshold.
  panels: [Open file descriptors, Connections by broker]
- name: MqttCertificateUnusable
  group: node
  severity: warning
  for: 5m
  expr: >-
    sum by (namespace, mqtt_cluster, listener) (mqtt_broker_tls_certificate_unusable) > 0
  summary: Brokers of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} cannot use a certificate ({{ $labels.listener }})
  description: '{{ $value }} brokers find a Secret of listener {{ $labels.listener }} missing, damaged or expired. They keep the former certificate until they restart.'
  meaning: >-
    A Secret that listeners[].tls names is missing or cannot be parsed, its key does not belong to its certificate, or its new
    certificate has expired. Brokers go on with what they loaded before. They have it in memory only. Or the certificate in
    use has expired, or a revocation list of clients has ended or has a wrong signature, or an authority has none or several.
  steps:
  - read the reason with `kubectl -n NAMESPACE get mqttcluster CLUSTER -o jsonpath='{.status.conditions[?(@.type=="TlsReady")].message}'`
  - correct the Secret that it names; brokers use it within about a minute
  avoid: Do not restart brokers or start a rollout first. A broker that restarts loses the former certificate.
  clients: >-
    Nothing, on a broker that has a former certificate which is still valid. On one without, TLS handshakes with this listener fail. With
    a revocation list that is not valid, they fail for all clients with a certificate of its authority.
  panels: [Certificates]
  resolved: Condition TlsReady is True.
- name: MqttCertificateExpiring
  group: node
  severity: warning
  for: 1h
  threshold: {raise: 14}
  labels: {issued_for: brokers}
  expr: >-
    (min by (namespace, mqtt_cluster, listener) (mqtt_broker_tls_certificate_expiry_timestamp_seconds) - time()) / 86400 < {raise}
  summary: A certificate of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} expires soon ({{ $labels.listener }})
  description: 'The certificate served at {{ $labels.listener }} is valid for {{ $value | humanize }} more days; below {raise} it should have been renewed.'
  meaning: >-
    With listener=peer it is the certificate that brokers use among themselves. The operator renews it 30 days before its end;
    that did not happen, or the broker still has the old one. Any other listener presents the certificate of its Secret
    (listeners[].tls.secretName) to clients; cert-manager or a person renews it. An intermediate in that Secret counts too.
  steps:
  - for a listener of clients, `kubectl -n NAMESPACE get mqttcluster CLUSTER -o jsonpath='{.status.conditions[?(@.type=="TlsReady")].message}'`, and put a new certificate into the Secret that it names; no restart is needed
  - cert-manager renews when a third of the lifetime is left; for certificates of less than 42 days set renewBefore above {raise} days, or lower the threshold
  - for peer, check that the operator runs; it renews the certificates between brokers
  - kubectl -n NAMESPACE get secrets; check that CLUSTER-peer-tls exists
  - kubectl -n NAMESPACE logs POD --tail=-1 | grep 'peer certificate'; whether it was reloaded, and why not
  avoid: Do not delete Secret CLUSTER-peer-ca; it has the authority of all certificates between brokers.
  clients: >-
    Nothing before it expires. Then clients refuse to connect to this listener; those that are connected stay. With
    listener=peer, brokers that do not reach the others stop serving.
  panels: [Certificates]
  resolved: The broker's log has a newer `peer certificate reloaded` or `certificate loaded`, and the expression below is above the threshold.
  samples:
  - step: 4
    prints: |-
      2026-11-27T03:12:45.331206Z  INFO ...: peer certificate reloaded not_after=1827273600
- name: MqttCertificateExpiring
  group: node
  severity: warning
  for: 1h
  threshold: {raise: 14}
  labels: {issued_for: operator}
  expr: >-
    (max by (namespace, mqtt_cluster, certificate) (mqtt_operator_certificate_expiry_timestamp_seconds) - time()) / 86400 < {raise}
  summary: A certificate of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} expires soon ({{ $labels.certificate }})
  description: 'The certificate {{ $labels.certificate }} is valid for {{ $value | humanize }} more days; below {raise} it should have been renewed.'
  meaning: >-
    With certificate=authority it is the authority that issues the certificates of brokers and operator; it is replaced a year
    before its end. When it ends, none of them is accepted any more. The others are what it issued: certificate=brokers and
    certificate=operator. They are renewed 30 days before their end.
  steps:
  - kubectl -n NAMESPACE get secret CLUSTER-peer-ca; the authority
  - see MqttReconcileFailing; a pass that fails early renews nothing
  avoid: Do not delete the authority's Secret while a broker is down. It could not join again before it has the new certificates.
  clients: Nothing yet. After the end of the authority brokers do not reach each other and stop serving.
  panels: [Certificates]
  resolved: The panel "Certificates" shows more than {raise} days.
- name: MqttProxyDown
  group: proxy
  severity: warning
  for: 10m
  expr: up{job="mqtt-proxy"} == 0
  summary: HAProxy {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} does not answer
  description: Its metrics could not be read for 10 minutes (up is {{ $value }}, and must be 1).
  meaning: >-
    The pod does not start, hangs, or Prometheus may not reach it. A pod that is being replaced does not answer either, for up to
    `rollout.drain.deadline`.
  steps:
  - kubectl -n NAMESPACE describe pod POD; restarts, out of memory
  - kubectl -n NAMESPACE logs POD --tail=40; HAProxy names the line or the certificate that it refuses
  - if the pod is ready, add Prometheus to `networkPolicy.monitoringFrom`
  avoid: Do not delete the other pods of HAProxy. They keep a former certificate, and new ones do not start with a broken one.
  clients: Its clients reconnect through the other pods. If none is ready, the operator has the Service lead to the brokers.
  resolved: The pod is ready, and Prometheus shows its target as up.
- name: MqttProxyNoBroker
  group: proxy
  severity: warning
  for: 5m
  expr: haproxy_backend_active_servers{job="mqtt-proxy"} == 0
  summary: HAProxy {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} finds no broker
  description: It has {{ $value }} brokers for the listener {{ $labels.proxy }}; it needs at least 1.
  meaning: >-
    No broker is ready, none has the port for HAProxy yet because a rollout waits, or the pod reaches neither them nor the name
    server.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; whether brokers are ready, and whether a rollout waits
  - kubectl -n NAMESPACE logs POD --tail=40; why each broker counts as down
  - kubectl -n NAMESPACE get networkpolicies; one of yours may forbid connections that leave the pod
  avoid: Do not open the brokers' ports for HAProxy to other pods; these could name any address as theirs.
  clients: The pod is not ready and gets no new clients. If none is ready, the operator has the Service lead to the brokers.
  resolved: The pod is ready.
- name: MqttProxyConnectionsNearLimit
  group: proxy
  severity: warning
  for: 5m
  threshold: {raise: 0.8}
  expr: >-
    haproxy_process_current_connections{job="mqtt-proxy"} / haproxy_process_max_connections{job="mqtt-proxy"} > {raise}
  summary: HAProxy {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is nearly full
  description: It has {{ $value | humanizePercentage }} of the connections that it accepts; the threshold is {raise} (as a ratio).
  meaning: >-
    The memory limit of the pod decides how many connections it accepts. Those from before its last reload are not counted.
  steps:
  - raise `proxy.replicas`, which disconnects nobody
  - or raise `proxy.resources.limits.memory`, which replaces the pods of HAProxy
  avoid: Do not delete the pod; the others may have no room for its clients.
  clients: Nothing yet. From seven eighths on, new connections of addresses that have many are closed without an answer; at the limit all are.
  resolved: The ratio is below the threshold. Clients move to new pods only when they reconnect.
- name: MqttOperatorDown
  group: operator
  severity: critical
  impact: critical
  for: 5m
  expr: absent(up{job="mqtt-operator"} == 1) or sum(mqtt_operator_leader) == 0
  summary: No Covey operator works
  description: For 5 minutes no operator has answered (value 1), or none of them has held the Lease (value 0); the value is {{ $value }}. Brokers go on; nothing is repaired, rolled out or reported.
  meaning: >-
    Brokers need no operator to run, to elect leaders and to rejoin. New manifests, access changes, rollouts and the operator's
    own alerts stand still, and no alert that uses mqtt_operator_ metrics can fire.
  steps:
  - kubectl get pods -A -l app.kubernetes.io/name=covey-operator -o wide
  - kubectl -n OPERATOR_NAMESPACE logs deploy/covey-operator --previous --tail=100
  - if it runs, check that Prometheus scrapes it (PodMonitor, NetworkPolicy, name of the job)
  - if several run and none works, `kubectl -n OPERATOR_NAMESPACE get lease` says who holds the Lease and since when; `/readyz` on port 9465 of the operator says what it waits for
  avoid: Do not restart brokers because of it.
  clients: >-
    Nothing. Brokers need no operator to run, to elect leaders and to rejoin. Users that were deleted keep their access
    until the operator is back. Tokens of a ServiceAccount are refused if the API server begins to sign them with a new key.
  resolved: The pod is ready, and the target of the job mqtt-operator is up in Prometheus.
  samples:
  - step: 1
    prints: |-
      NAMESPACE      NAME                              READY   STATUS    RESTARTS   AGE
      covey-system   covey-operator-5d8f7c9b6d-k2x4j   0/1     Pending   0          6m
- name: MqttOperatorRestarting
  group: operator
  severity: warning
  impact: warning
  for: 0s
  threshold: {raise: 3}
  expr: changes(process_start_time_seconds{job="mqtt-operator"}[30m]) >= {raise}
  summary: The Covey operator restarts again and again
  description: It restarted {{ $value }} times in 30 minutes; {raise} are too many.
  meaning: The operator ends soon after its start. Until it has started again, nothing is repaired, rolled out or reported.
  steps:
  - kubectl -n OPERATOR_NAMESPACE logs deploy/covey-operator --previous --tail=100; the last line says why it ended
  - >-
    kubectl -n OPERATOR_NAMESPACE describe pods -l app.kubernetes.io/name=covey-operator; OOMKilled means that the memory limit is too low
    for so many clusters and users (value resources of the chart); a failed liveness probe means that the process did not answer
  - >-
    `another operator has taken the Lease` as the last line means that it could not renew its Lease in time: it gets too little
    CPU, or the API server is slow
  avoid: Do not restart brokers because of it.
  clients: Nothing. Brokers need no operator to run. Changed users and rules may take effect late.
  resolved: >-
    The column RESTARTS of `kubectl get pods` stays the same, and the log has `this operator holds the Lease and works`. The
    alert clears at most 30 minutes later.
  samples:
  - step: 1
    prints: |-
      covey: another operator has taken the Lease, because this one had not renewed it in time; ...
  - step: 2
    prints: |-
      Last State:     Terminated
        Reason:       OOMKilled
        Exit Code:    137
- name: MqttReconcileFailing
  group: operator
  severity: warning
  impact: warning
  for: 15m
  threshold: {raise: 3}
  expr: >-
    sum by (namespace, mqtt_cluster, controller, reason)
    (increase(mqtt_operator_reconcile_errors_total[15m])) >= {raise}
  summary: >-
    The operator cannot do its work for {{ $labels.namespace }}{{ with $labels.mqtt_cluster }}/{{ . }}{{ end }}
    ({{ $labels.controller }}, {{ $labels.reason }})
  description: '{{ $value | humanize }} reconciles failed in 15 minutes for {{ $labels.reason }}; {raise} are too many.'
  meaning: >-
    The operator cannot bring the cluster to the state that the manifests describe. An alert that names no cluster is about
    MqttUsers of that namespace whose cluster does not exist, or that cannot be read.
  steps:
  - kubectl -n OPERATOR_NAMESPACE logs deploy/covey-operator --since=1h --tail=-1 | grep 'reconcile failed'; shows the object and the error
  - the reason is the step that failed (read, access, apply, form, roll, status, user, unreadable, timeout, panic); apply includes the authority and the certificates
  - an error with "forbidden" means RBAC (is the chart upgraded as a whole), one with "conflict" means another writer
  avoid: Do not change the StatefulSet or the Services by hand; the operator reverts it.
  clients: Nothing. Brokers serve as they were last configured; access changes may not reach them.
  resolved: No more lines `reconcile failed`, and the Ready condition of the object is True.
  panels: [Reconcile errors, Conditions]
  samples:
  - step: 1
    prints: |-
      2026-11-27T03:12:45.331206Z  WARN ...: reconcile failed controller="mqttcluster" namespace="iot" name="prod" error=failed to ...
- name: MqttWatchFailing
  group: operator
  severity: warning
  impact: warning
  for: 15m
  threshold: {raise: 0}
  expr: sum by (controller) (increase(mqtt_operator_watch_errors_total[5m])) > {raise}
  summary: The operator cannot watch the API server ({{ $labels.controller }})
  description: '{{ $value | humanize }} watches failed in 5 minutes; {raise} are normal.'
  meaning: >-
    The API server refuses a watch, or ends it again and again. The operator learns of changes late, and perhaps not at all of
    a new MqttCluster.
  steps:
  - kubectl -n OPERATOR_NAMESPACE logs deploy/covey-operator --since=1h --tail=-1 | grep 'watch failed'; shows the error, which names the kind
  - >-
    an error with "forbidden" means RBAC: upgrade the chart as a whole. If you bind the roles yourself (rbac.create=false),
    compare them with those of the chart
  - any other error comes from the API server, or from a proxy between it and the operator; look at its load and its log
  avoid: Do not restart the operator in a loop; each start reads all objects again.
  clients: Nothing. Brokers serve as they were last configured. Changed users and rules may take effect late.
  resolved: No more lines `watch failed`, and the panel "Failed watches" shows 0. The alert clears 5 minutes later.
  panels: [Failed watches]
  samples:
  - step: 1
    prints: |-
      2026-11-27T03:12:45.331206Z  WARN ...: watch failed; it is tried again controller="mqttcluster" error=... is forbidden: ...
- name: MqttClusterNotConverged
  group: operator
  severity: warning
  impact: warning
  for: 15m
  threshold: {raise: 0}
  expr: (mqtt_operator_cluster_generation - mqtt_operator_cluster_observed_generation) > {raise}
  summary: The newest manifest of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is not in effect
  description: The operator has not applied the last {{ $value }} changes of the manifest; {raise} are allowed.
  meaning: >-
    The MqttCluster was changed and the operator could not apply it: it is invalid, an object is refused, or every pass
    fails before that. The brokers go on with the last manifest that was applied. A cluster that is paused does not count.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; shows which condition is False, and why
  - if no condition is False, see MqttReconcileFailing; the status may be older than the failure
  avoid: Do not re-apply the manifest in a loop.
  clients: Nothing. They are served as before the change.
  resolved: The panel "Changes that are not applied" shows 0.
  panels: [Changes that are not applied]
- name: MqttRolloutStuck
  group: operator
  severity: warning
  for: 15m
  expr: >-
    max by (namespace, mqtt_cluster)
    (mqtt_operator_cluster_pods_outdated > 0 and changes(mqtt_operator_cluster_pods_outdated[15m]) == 0)
    unless on (namespace, mqtt_cluster) mqtt_operator_cluster_condition{type=~"UpgradePending|Paused",status="True"} == 1
  summary: The rollout of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} does not go on
  description: '{{ $value }} pods run an earlier template, and none was replaced for 30 minutes.'
  meaning: >-
    A change that replaces the pods has begun and stopped. Either the new template fails, or the operator waits: for a node that
    is not ready, for a group that is not in sync, or for the disruption budget. A rollout that waits for your approval or for its
    window does not count.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; the message of Progressing says what it waits for. Degraded with the reason NewTemplateFails names the fault
  - follow [a rollout that stopped](../operations.md#a-rollout-that-stopped)
  avoid: Do not delete pods of the earlier template by hand; they would come back with the new one.
  clients: Nothing. All brokers but the one that is being replaced serve.
  resolved: Progressing is False with reason Settled, and the panel "Pods of an earlier template" shows 0.
  panels: [Pods of an earlier template, Conditions]
- name: MqttDrainBlocked
  group: operator
  severity: warning
  for: 1h
  expr: max by (namespace, mqtt_cluster) (mqtt_operator_cluster_evictions_allowed) == 0
  summary: No machine with a broker of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} can be drained
  description: The disruption budget has allowed {{ $value }} evictions for an hour; 1 is normal.
  meaning: >-
    One more node that stops could stop the cluster, so `kubectl drain` waits. A node is not ready while another one is not in sync,
    a group lacks a voter, a rollout has stopped, or the cluster is being scaled.
  steps:
  - kubectl -n NAMESPACE describe mqc CLUSTER; the conditions Ready, Degraded and Progressing name what is missing
  - panel "Raft lag" shows whether a broker still catches up
  avoid: Do not delete the disruption budget and do not force the drain; two nodes that stop at the same time stop a cluster of three.
  clients: Nothing.
  resolved: The panel "Evictions allowed" shows 1.
  panels: [Evictions allowed, Raft lag, Ready brokers]
- name: MqttUserNotReady
  group: operator
  severity: warning
  for: 15m
  threshold: {raise: 0}
  expr: max by (namespace, mqtt_cluster) (mqtt_operator_cluster_users_not_applied) > {raise}
  summary: Users of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} are not ready
  description: '{{ $value }} users are not applied as their manifests define them; {raise} are normal.'
  meaning: >-
    The password of a user is missing, its rules are invalid or have no room, or an older MqttUser has its user name. Users
    that only wait for a broker do not count.
  steps:
  - kubectl -n NAMESPACE get mqu; READY is False for these users
  - >-
    kubectl -n NAMESPACE describe mqu USER; reason and message of Ready say what is wrong.
    [access.md](../access.md#why-is-this-client-refused) has the reasons, with what to do
  avoid: Do not delete the MqttUser and create it again; a generated password would be another one.
  clients: >-
    Clients of a new user get CONNACK 0x86 (3.1.1: return code 4). A user that was in force before keeps its former rules or
    password, unless an older MqttUser has its name.
  resolved: READY is True for every user, and the panel "Users that are not applied" shows 0.
  panels: [Users that are not applied]
  samples:
  - step: 1
    prints: |-
      NAME       CLUSTER   READY   SYNCED   CLIENTS   AGE
      worker     prod      True    3/3      2         41d
      press      prod      False            0         20m
  - step: 2
    prints: |-
      Message:               ...; no client can log in as this user
      Observed Generation:   1
      Reason:                SecretMissing
      Status:                False
      Type:                  Ready
- name: MqttAccessDocumentLarge
  group: operator
  severity: warning
  for: 15m
  threshold: {raise: 0.7}
  expr: >-
    max by (namespace, mqtt_cluster) (mqtt_operator_acl_document_bytes / mqtt_operator_acl_document_limit_bytes) > {raise}
  summary: '{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has nearly as many users and rules as it can take'
  description: The access document has {{ $value | humanizePercentage }} of its maximum size; above {raise} (as a ratio) new users will soon be left out.
  meaning: >-
    All users and rules of a cluster are one document. When it is full, new users are left out and rules that grow are not applied;
    users and rules that exist stay in force, and users can always be removed.
  steps:
  - kubectl -n NAMESPACE get mqu; users that nobody needs
  - replace rules per device by one rule with a pattern, as described in [access.md](../access.md)
  - divide the users between two clusters
  avoid: Do not wait until it is full; the next user is then refused.
  clients: Nothing yet. Users that are left out cannot connect.
  resolved: The panel "Access document, fill" is below the threshold.
  panels: ['Access document, fill']
- name: MqttDriftFight
  group: operator
  severity: warning
  impact: warning
  for: 0s
  threshold: {raise: 5}
  expr: sum by (namespace, mqtt_cluster, kind, field_manager) (increase(mqtt_operator_drift_corrected_total[30m])) > {raise}
  summary: Somebody changes the {{ $labels.kind }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} against the operator
  description: '{{ $labels.field_manager }} was overruled {{ $value | humanize }} times in 30 minutes; {raise} are allowed.'
  meaning: Another tool writes fields that the operator owns, and each reverts the other.
  steps:
  - kubectl -n NAMESPACE get statefulset CLUSTER -o yaml --show-managed-fields; shows who else writes
  - make the change in the MqttCluster; everything that may be changed has a field there
  avoid: Do not pause the cluster to keep the change.
  clients: Usually nothing.
  resolved: The panel "Corrected changes" shows 0.
  panels: [Corrected changes]
