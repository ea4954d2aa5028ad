# Generated from operator/src/alerts/catalogue.yaml; do not edit.
groups:
- name: mqtt-availability
  rules:
  - alert: MqttClusterOffline
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_ready) == 0
      and max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_desired) > 0
      or max by (namespace, mqtt_cluster) (mqtt_broker_ready) == 0
    for: 1m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value }} brokers are ready; at least 1 must be. No client can connect."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttClusterOffline.md
      summary: No broker of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is ready
  - alert: MqttClusterDegraded
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_ready) < max
      by (namespace, mqtt_cluster) (mqtt_operator_cluster_replicas_desired)
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        Only {{ $value }} brokers are ready, which is below the number that the
        manifest asks for. Redundancy is lost.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttClusterDegraded.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has fewer ready brokers than it should"
  - alert: MqttClusterNotReady
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_cluster_info) unless on
      (namespace, mqtt_cluster) mqtt_operator_cluster_condition{type="Ready",status="True"} ==
      1
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The condition Ready of {{ $value }} cluster of this name has not been True for
        15 minutes.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttClusterNotReady.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is not as its manifest wants it"
  - alert: MqttBrokerDown
    expr: up{job="mqtt-broker"} == 0
    for: 2m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The metrics endpoint of {{ $labels.pod }} has not answered for 2 minutes (up is
        {{ $value }}, must be 1).
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttBrokerDown.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        does not answer
  - alert: MqttBrokerRestarting
    expr: changes(process_start_time_seconds{job="mqtt-broker"}[15m]) >= {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} restarted {{ $value }} times in 15 minutes; {raise} are too many."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttBrokerRestarting.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        restarts again and again
    threshold: 3.0
  - alert: MqttTaskPanicked
    expr: increase(mqtt_broker_task_panics_total[15m]) > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanize }} tasks of {{ $labels.pod }} panicked in 15 minutes; {raise} are normal."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttTaskPanicked.md
      summary: >-
        A fault of the program was met by {{ $labels.pod }} of {{ $labels.namespace
        }}/{{ $labels.mqtt_cluster }}
    threshold: 0.0
  - alert: MqttNodeFenced
    expr: mqtt_broker_fenced == 1
    for: 1m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} has had no lease for 1 minute (fenced is {{ $value }}, must be 0). It serves no clients."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttNodeFenced.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is shut out of its cluster
- name: mqtt-consensus
  rules:
  - alert: MqttRaftNoLeader
    expr: >-
      min by (namespace, mqtt_cluster) (max by (namespace, mqtt_cluster, group)
      (mqtt_broker_raft_has_leader)) == 0
    for: 1m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        At least one group has had no leader on any broker for 1 minute (best answer {{
        $value }}, must be 1). Its writes wait.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttRaftNoLeader.md
      summary: >-
        A replication group of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has
        no leader
  - alert: MqttShardUnreachable
    expr: mqtt_broker_shards_unreachable > 0
    for: 30s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} has not found the leader of {{ $value }} shards for more than 10 s (normal: 0)."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttShardUnreachable.md
      summary: "{{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} does not find the leaders of some shards"
  - alert: MqttMembershipDiverged
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_broker_cluster_members_alive) != min by
      (namespace, mqtt_cluster) (mqtt_broker_cluster_members_alive > 0)
    for: 3m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        One broker sees {{ $value }} members alive and another sees fewer. The network
        between them is cut.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttMembershipDiverged.md
      summary: >-
        The brokers of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} do not agree
        on who is alive
  - alert: MqttRaftLeaderFlapping
    expr: >-
      max by (namespace, mqtt_cluster)
      (increase(mqtt_broker_raft_leader_changes_total[15m])) >= {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        A group changed its leader {{ $value | humanize }} times in 15 minutes; {raise}
        are too many.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttRaftLeaderFlapping.md
      summary: Leaders of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} change too often
    threshold: 4.0
  - alert: MqttRaftFollowerLag
    expr: >-
      (max by (namespace, mqtt_cluster, group) (mqtt_broker_raft_commit_index) - on
      (namespace, mqtt_cluster, group) group_right () mqtt_broker_raft_applied_index) >
      {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} is {{ $value }} entries behind in group {{ $labels.group }}; {raise} are allowed."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttRaftFollowerLag.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        lags behind
    threshold: 5000.0
  - alert: MqttPeerDeliveryDropped
    expr: >-
      sum by (namespace, mqtt_cluster, pod)
      (rate(mqtt_broker_messages_dropped_total{reason="peer_unreachable"}[5m])) > {raise}
    for: 2m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} drops {{ $value | humanize }} QoS 0 messages a second that are for clients of other brokers; {raise} are allowed."
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttPeerDeliveryDropped.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        drops messages for other brokers
    threshold: 0.0
- name: mqtt-messages
  rules:
  - alert: MqttSessionMissedMessages
    expr: >-
      sum by (namespace, mqtt_cluster)
      (increase(mqtt_broker_messages_dropped_total{qos=~"1|2",reason="queue_full"}[5m])) > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        About {{ $value | humanize }} QoS 1/2 messages found a full session queue in 5
        minutes; {raise} are allowed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSessionMissedMessages.md
      summary: >-
        A full queue of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} missed
        messages
    threshold: 0.0
  - alert: MqttMessagesDropped
    expr: >-
      sum by (namespace, mqtt_cluster, reason)
      (rate(mqtt_broker_messages_dropped_total{reason=~"qos0_slow|too_large|publish_queue_full|no_room"}[5m])) > {raise} or
      sum by (namespace, mqtt_cluster, reason)
      (rate(mqtt_broker_messages_dropped_total{qos=~"1|2",reason="too_large"}[10m])) > 0 or sum by (namespace, mqtt_cluster,
      reason) (rate(mqtt_broker_messages_dropped_total{reason="session_ended"}[10m])) >
      {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanize }} messages a second are dropped for {{ $labels.reason }}; {raise} are allowed. For too_large, one message of QoS 1 or 2 is enough."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttMessagesDropped.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} drops messages ({{ $labels.reason }})"
    threshold: 0.1
  - alert: MqttPublishStalled
    expr: mqtt_broker_publish_stalled > {raise}
    for: 30s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value }} publishes on {{ $labels.pod }} have waited for more than two seconds; {raise} are allowed."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttPublishStalled.md
      summary: >-
        Publishers on {{ $labels.pod }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} wait for their acknowledgements
    threshold: 0.0
  - alert: MqttSlowConsumers
    expr: sum by (namespace, mqtt_cluster) (mqtt_broker_slow_consumers) > {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value }} connected clients or shared subscriptions have left a message unacknowledged for more than 30 seconds; {raise} are normal."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSlowConsumers.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has slow consumers"
    threshold: 0.0
  - alert: MqttSlowClientsDisconnected
    expr: >-
      sum by (namespace, mqtt_cluster, reason)
      (increase(mqtt_broker_connections_closed_total{reason=~"queue_full|write_timeout|memory_limit"}[5m])) > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        About {{ $value | humanize }} connections were closed in 5 minutes for {{
        $labels.reason }}; {raise} are allowed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSlowClientsDisconnected.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} disconnected clients that fell behind ({{ $labels.reason }})"
    threshold: 0.0
  - alert: MqttDeliveryLatencyHigh
    expr: >-
      histogram_quantile(0.99, sum by (namespace, mqtt_cluster, le)
      (rate(mqtt_broker_delivery_duration_seconds_bucket[5m]))) > {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        1 % of the messages need more than {{ $value | humanizeDuration }} until the
        sessions have them; {raise} s is the limit.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttDeliveryLatencyHigh.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} delivers late"
    threshold: 1.0
  - alert: MqttSessionQueueNearLimit
    expr: >-
      max by (namespace, mqtt_cluster, pod)
      (mqtt_broker_session_queue_fill_ratio_max) > {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The fullest queue is at {{ $value | humanizePercentage }} of its limit; above
        {raise} (as a ratio) messages will soon be missed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSessionQueueNearLimit.md
      summary: >-
        A session queue on {{ $labels.pod }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} is nearly full
    threshold: 0.8
  - alert: MqttBacklogGrowing
    expr: >-
      deriv(sum by (namespace, mqtt_cluster) (mqtt_broker_queued_messages)[30m:1m]) >
      0 and sum by (namespace, mqtt_cluster) (mqtt_broker_queued_messages) > {raise}
    for: 30m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: info
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        It grows by {{ $value | humanize }} messages a second, measured over 30
        minutes, and is above {raise}.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttBacklogGrowing.md
      summary: The backlog of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} grows
    threshold: 10000.0
  - alert: MqttRetainedNearLimit
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_broker_retained_bytes /
      (mqtt_broker_retained_bytes_limit > 0)) > {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        They fill {{ $value | humanizePercentage }} of mqtt.maxRetainedBytes; above
        {raise} (as a ratio) new ones will soon be refused.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttRetainedNearLimit.md
      summary: >-
        The retained messages of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} are
        near their limit
    threshold: 0.8
  - alert: MqttSessionMemoryNearLimit
    expr: >-
      max by (namespace, mqtt_cluster, kind) (mqtt_broker_session_memory_bytes /
      (mqtt_broker_session_memory_bytes_limit > 0)) > {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The fullest broker or shard is at {{ $value | humanizePercentage }} of the
        limit for {{ $labels.kind }}; above {raise} (as a ratio) refusals will soon begin.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSessionMemoryNearLimit.md
      summary: >-
        The memory for {{ $labels.kind }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} is nearly used up
    threshold: 0.8
- name: mqtt-clients
  rules:
  - alert: MqttConnectionsNearLimit
    expr: >-
      sum by (namespace, mqtt_cluster, pod) (mqtt_broker_connections) / max by
      (namespace, mqtt_cluster, pod) (mqtt_broker_connections_limit) > {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its connections; the limit of this alert is {raise} (as a ratio)."
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttConnectionsNearLimit.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is nearly full of connections
    threshold: 0.85
  - alert: MqttConnectionChurn
    expr: >-
      (sum by (namespace, mqtt_cluster)
      (rate(mqtt_broker_connections_opened_total[5m])) + sum by (namespace, mqtt_cluster)
      (rate(mqtt_broker_connections_closed_total[5m]))) / sum by (namespace, mqtt_cluster) (mqtt_broker_connections) > {raise}
      and sum by (namespace, mqtt_cluster) (mqtt_broker_connections) >= 100
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        Each second {{ $value | humanizePercentage }} of the connections are opened or
        closed; above {raise} (as a ratio) is a reconnect loop.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttConnectionChurn.md
      summary: Clients of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} come and go
    threshold: 0.1
  - alert: MqttSessionTakeoverStorm
    expr: >-
      sum by (namespace, mqtt_cluster)
      (rate(mqtt_broker_sessions_kicked_total{reason="taken_over"}[5m])) > {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanize }} sessions a second are taken over; {raise} are allowed."
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSessionTakeoverStorm.md
      summary: >-
        Clients of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} throw each other
        out
    threshold: 0.5
  - alert: MqttConnectionsRejected
    expr: >-
      sum by (namespace, mqtt_cluster, reason)
      (increase(mqtt_broker_connections_rejected_total{reason=~"overload|connection_limit"}[5m])) > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        About {{ $value | humanize }} connections were refused in 5 minutes for {{
        $labels.reason }}; {raise} are allowed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttConnectionsRejected.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} turned clients away ({{ $labels.reason }})"
    threshold: 0.0
  - alert: MqttAuthFailures
    expr: >-
      sum by (namespace, mqtt_cluster)
      (rate(mqtt_broker_auth_total{result!="success"}[5m])) / sum by (namespace, mqtt_cluster) (rate(mqtt_broker_auth_total[5m])) >
      {raise} and sum by (namespace, mqtt_cluster)
      (rate(mqtt_broker_auth_total{result!="success"}[5m])) > 1
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanizePercentage }} of the logins fail; above {raise} (as a ratio) and 1 a second is not normal."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttAuthFailures.md
      summary: Many logins at {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} fail
    threshold: 0.2
  - alert: MqttAuthenticationSourceDown
    expr: max by (namespace, mqtt_cluster, source) (mqtt_broker_auth_source_down) == 1
    for: 1m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        A broker has got no answer from the database in authentication.sql (sql), the
        service in authentication.http (http) or the issuer at authentication.jwt.jwksUrl
        (jwks) for a minute (mqtt_broker_auth_source_down is {{ $value }}). Clients with
        users there cannot connect; tokens are verified with the known keys for a day.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttAuthenticationSourceDown.md
      summary: >-
        A source of users ({{ $labels.source }}) does not answer {{ $labels.namespace
        }}/{{ $labels.mqtt_cluster }}
  - alert: MqttAclDenied
    expr: >-
      sum by (namespace, mqtt_cluster, action)
      (rate(mqtt_broker_acl_denied_total[5m])) > {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanize }} denials a second for {{ $labels.action }}; {raise} are allowed."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttAclDenied.md
      summary: >-
        Clients of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} try what they may
        not ({{ $labels.action }})
    threshold: 1.0
  - alert: MqttSubscriptionsRevoked
    expr: >-
      sum by (namespace, mqtt_cluster)
      (increase(mqtt_broker_acl_subscriptions_revoked_total[5m])) > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        About {{ $value | humanize }} subscriptions were removed in 5 minutes, and
        their clients were not told; {raise} are allowed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttSubscriptionsRevoked.md
      summary: >-
        The access rules of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} have
        removed subscriptions
    threshold: 0.0
  - alert: MqttAclNotSynced
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_acl_revision) != on (namespace,
      mqtt_cluster) group_right () mqtt_broker_acl_revision
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      reason: revision
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The operator's access revision is {{ $value }} and {{ $labels.pod }} has
        enforced another one for 5 minutes.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttAclNotSynced.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        enforces other access rules than it should
  - alert: MqttAclNotSynced
    expr: mqtt_broker_acl_rejected_revision > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      reason: rejected
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} refused access revision {{ $value }} (must be {raise}) and goes on with the rules before it."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttAclNotSynced.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        refused an access document
    threshold: 0.0
- name: mqtt-node
  rules:
  - alert: MqttNodeCpuHigh
    expr: >-
      rate(process_cpu_seconds_total{job="mqtt-broker"}[5m]) /
      (mqtt_broker_cpu_limit_cores > 0) > {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its CPU; above {raise} (as a ratio) it is throttled."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttNodeCpuHigh.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is short of CPU
    threshold: 0.9
  - alert: MqttMemoryNearWatermark
    expr: >-
      mqtt_broker_memory_anonymous_bytes / (mqtt_broker_memory_watermark_bytes > 0) >
      {raise}
    for: 1m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} is at {{ $value | humanizePercentage }} of its watermark; above {raise} (as a ratio) the cluster may refuse new sessions, subscriptions, wills and retained messages."
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttMemoryNearWatermark.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is near its memory watermark
    threshold: 0.9
  - alert: MqttNodeMemoryHigh
    expr: mqtt_broker_memory_used_bytes / (mqtt_broker_memory_limit_bytes > 0) > {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its memory; above {raise} (as a ratio) the kernel may kill it."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttNodeMemoryHigh.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is short of memory
    threshold: 0.85
  - alert: MqttStorageLow
    expr: mqtt_broker_storage_free_bytes / mqtt_broker_storage_capacity_bytes < {raise}
    for: 1m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: critical
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanizePercentage }} of the disk is free; below {raise} (as a ratio) act. A full disk ends the broker."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttStorageLow.md
      summary: >-
        The disk of {{ $labels.pod }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} is nearly full
    threshold: 0.2
  - alert: MqttStorageFillsIn24h
    expr: >-
      predict_linear(mqtt_broker_storage_free_bytes[6h], 86400) < 0 and
      mqtt_broker_storage_free_bytes / mqtt_broker_storage_capacity_bytes < {raise}
    for: 1h
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        At the pace of the last 6 hours {{ $value | humanize1024 }}B would be free in
        24 hours, and less than {raise} (as a ratio) is free now.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttStorageFillsIn24h.md
      summary: >-
        The disk of {{ $labels.pod }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} will be full within a day
    threshold: 0.4
  - alert: MqttFsyncSlow
    expr: >-
      histogram_quantile(0.99, sum by (namespace, mqtt_cluster, pod, le)
      (rate(mqtt_broker_storage_fsync_duration_seconds_bucket[5m]))) > {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        1 % of its fsyncs take longer than {{ $value | humanizeDuration }}; {raise} s
        is the limit.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttFsyncSlow.md
      summary: >-
        The disk of {{ $labels.pod }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} is slow
    threshold: 0.5
  - alert: MqttFileDescriptorsNearLimit
    expr: >-
      process_open_fds{job="mqtt-broker"} / process_max_fds{job="mqtt-broker"} >
      {raise}
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanizePercentage }} of the descriptors are in use; {raise} (as a ratio) is the limit of this alert."
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttFileDescriptorsNearLimit.md
      summary: >-
        Broker {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is short of file descriptors
    threshold: 0.8
  - alert: MqttCertificateUnusable
    expr: >-
      sum by (namespace, mqtt_cluster, listener)
      (mqtt_broker_tls_certificate_unusable) > 0
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value }} brokers find a Secret of listener {{ $labels.listener }} missing, damaged or expired. They keep the former certificate until they restart."
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttCertificateUnusable.md
      summary: >-
        Brokers of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} cannot use a
        certificate ({{ $labels.listener }})
  - alert: MqttCertificateExpiring
    expr: >-
      (min by (namespace, mqtt_cluster, listener)
      (mqtt_broker_tls_certificate_expiry_timestamp_seconds) - time()) / 86400 < {raise}
    for: 1h
    labels:
      issued_for: brokers
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The certificate served at {{ $labels.listener }} is valid for {{ $value |
        humanize }} more days; below {raise} it should have been renewed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttCertificateExpiring.md
      summary: >-
        A certificate of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} expires
        soon ({{ $labels.listener }})
    threshold: 14.0
  - alert: MqttCertificateExpiring
    expr: >-
      (max by (namespace, mqtt_cluster, certificate)
      (mqtt_operator_certificate_expiry_timestamp_seconds) - time()) / 86400 < {raise}
    for: 1h
    labels:
      issued_for: operator
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The certificate {{ $labels.certificate }} is valid for {{ $value | humanize }}
        more days; below {raise} it should have been renewed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttCertificateExpiring.md
      summary: >-
        A certificate of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} expires
        soon ({{ $labels.certificate }})
    threshold: 14.0
- name: mqtt-proxy
  rules:
  - alert: MqttProxyDown
    expr: up{job="mqtt-proxy"} == 0
    for: 10m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        Its metrics could not be read for 10 minutes (up is {{ $value }}, and must be
        1).
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttProxyDown.md
      summary: >-
        HAProxy {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        does not answer
  - alert: MqttProxyNoBroker
    expr: haproxy_backend_active_servers{job="mqtt-proxy"} == 0
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        It has {{ $value }} brokers for the listener {{ $labels.proxy }}; it needs at
        least 1.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttProxyNoBroker.md
      summary: >-
        HAProxy {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        finds no broker
  - alert: MqttProxyConnectionsNearLimit
    expr: >-
      haproxy_process_current_connections{job="mqtt-proxy"} /
      haproxy_process_max_connections{job="mqtt-proxy"} > {raise}
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        It has {{ $value | humanizePercentage }} of the connections that it accepts;
        the threshold is {raise} (as a ratio).
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttProxyConnectionsNearLimit.md
      summary: >-
        HAProxy {{ $labels.pod }} of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        is nearly full
    threshold: 0.8
- name: mqtt-operator
  rules:
  - alert: MqttOperatorDown
    expr: absent(up{job="mqtt-operator"} == 1) or sum(mqtt_operator_leader) == 0
    for: 5m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: critical
      severity: critical
    annotations:
      dashboard_url: /d/covey-operator
      description: >-
        For 5 minutes no operator has answered (value 1), or none of them has held the
        Lease (value 0); the value is {{ $value }}. Brokers go on; nothing is repaired,
        rolled out or reported.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttOperatorDown.md
      summary: No Covey operator works
  - alert: MqttOperatorRestarting
    expr: changes(process_start_time_seconds{job="mqtt-operator"}[30m]) >= {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: warning
      severity: warning
    annotations:
      dashboard_url: /d/covey-operator
      description: It restarted {{ $value }} times in 30 minutes; {raise} are too many.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttOperatorRestarting.md
      summary: The Covey operator restarts again and again
    threshold: 3.0
  - alert: MqttReconcileFailing
    expr: >-
      sum by (namespace, mqtt_cluster, controller, reason)
      (increase(mqtt_operator_reconcile_errors_total[15m])) >= {raise}
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: warning
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value | humanize }} reconciles failed in 15 minutes for {{ $labels.reason }}; {raise} are too many."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttReconcileFailing.md
      summary: >-
        The operator cannot do its work for {{ $labels.namespace }}{{ with
        $labels.mqtt_cluster }}/{{ . }}{{ end }} ({{ $labels.controller }}, {{ $labels.reason }})
    threshold: 3.0
  - alert: MqttWatchFailing
    expr: sum by (controller) (increase(mqtt_operator_watch_errors_total[5m])) > {raise}
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: warning
      severity: warning
    annotations:
      dashboard_url: /d/covey-operator
      description: "{{ $value | humanize }} watches failed in 5 minutes; {raise} are normal."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttWatchFailing.md
      summary: The operator cannot watch the API server ({{ $labels.controller }})
    threshold: 0.0
  - alert: MqttClusterNotConverged
    expr: >-
      (mqtt_operator_cluster_generation - mqtt_operator_cluster_observed_generation)
      > {raise}
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: warning
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The operator has not applied the last {{ $value }} changes of the manifest;
        {raise} are allowed.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttClusterNotConverged.md
      summary: >-
        The newest manifest of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} is
        not in effect
    threshold: 0.0
  - alert: MqttRolloutStuck
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_cluster_pods_outdated > 0 and
      changes(mqtt_operator_cluster_pods_outdated[15m]) == 0) unless on (namespace,
      mqtt_cluster)
      mqtt_operator_cluster_condition{type=~"UpgradePending|Paused",status="True"} == 1
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value }} pods run an earlier template, and none was replaced for 30 minutes."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttRolloutStuck.md
      summary: The rollout of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} does not go on
  - alert: MqttDrainBlocked
    expr: max by (namespace, mqtt_cluster) (mqtt_operator_cluster_evictions_allowed) == 0
    for: 1h
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The disruption budget has allowed {{ $value }} evictions for an hour; 1 is
        normal.
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttDrainBlocked.md
      summary: >-
        No machine with a broker of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }}
        can be drained
  - alert: MqttUserNotReady
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_cluster_users_not_applied) >
      {raise}
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $value }} users are not applied as their manifests define them; {raise} are normal."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttUserNotReady.md
      summary: Users of {{ $labels.namespace }}/{{ $labels.mqtt_cluster }} are not ready
    threshold: 0.0
  - alert: MqttAccessDocumentLarge
    expr: >-
      max by (namespace, mqtt_cluster) (mqtt_operator_acl_document_bytes /
      mqtt_operator_acl_document_limit_bytes) > {raise}
    for: 15m
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: none
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: >-
        The access document has {{ $value | humanizePercentage }} of its maximum size;
        above {raise} (as a ratio) new users will soon be left out.
      runbook_url: >-
        https://github.com/covey-io/covey/blob/main/docs/runbook/MqttAccessDocumentLarge.md
      summary: "{{ $labels.namespace }}/{{ $labels.mqtt_cluster }} has nearly as many users and rules as it can take"
    threshold: 0.7
  - alert: MqttDriftFight
    expr: >-
      sum by (namespace, mqtt_cluster, kind, field_manager)
      (increase(mqtt_operator_drift_corrected_total[30m])) > {raise}
    for: 0s
    labels:
      kubernetes_operator_part_of: covey
      operator_health_impact: warning
      severity: warning
    annotations:
      dashboard_url: >-
        /d/covey-cluster-overview?var-namespace={{ $labels.namespace }}&var-cluster={{
        $labels.mqtt_cluster }}
      description: "{{ $labels.field_manager }} was overruled {{ $value | humanize }} times in 30 minutes; {raise} are allowed."
      runbook_url: https://github.com/covey-io/covey/blob/main/docs/runbook/MqttDriftFight.md
      summary: >-
        Somebody changes the {{ $labels.kind }} of {{ $labels.namespace }}/{{
        $labels.mqtt_cluster }} against the operator
    threshold: 5.0
