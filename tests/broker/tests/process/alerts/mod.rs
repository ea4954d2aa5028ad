//! The alerts about brokers fire and clear on running brokers: clients, the machine and faults provoke them, and both a
//! Prometheus with the shipped rules and the operator's own evaluation must see them.
//!
//! Time runs [`SPEED`](prometheus::SPEED) times as fast for both, so that ten minutes of a fault take ten seconds.

mod faults;
mod machine;
mod prometheus;
mod watch;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use covey_operator::alerts::catalogue::Catalogue;
use covey_operator::scrape;
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};

use super::{folder, manifest};
use faults::Tester;
use machine::Machine;
use watch::Watch;

/// Alerts that clients provoke, side by side.
const BY_CLIENTS: [&[&str]; 11] = [
    &["MqttConnectionsNearLimit", "MqttConnectionsRejected", "MqttConnectionChurn"],
    &["MqttSessionTakeoverStorm"],
    &["MqttAuthFailures"],
    &["MqttAclDenied"],
    &["MqttMessagesDropped"],
    &["MqttBacklogGrowing", "MqttSessionQueueNearLimit"],
    &["MqttSessionMissedMessages"],
    &["MqttSlowConsumers"],
    &["MqttSlowClientsDisconnected"],
    &["MqttRetainedNearLimit"],
    &["MqttSessionMemoryNearLimit"],
];
/// Alerts that brokers raise because of what they find on their machine, beside those above.
const BY_MACHINE: [&[&str]; 5] = [
    &["MqttStorageFillsIn24h"],
    &["MqttStorageLow"],
    &["MqttNodeCpuHigh", "MqttNodeMemoryHigh"],
    &["MqttCertificateExpiring", "MqttCertificateUnusable"],
    &["MqttAclNotSynced"],
];
/// Alerts that faults of brokers provoke, one after the other.
const BY_FAULTS: [&[&str]; 7] = [
    &["MqttFileDescriptorsNearLimit"],
    &["MqttBrokerDown", "MqttClusterDegraded"],
    &["MqttRaftLeaderFlapping"],
    &["MqttDeliveryLatencyHigh"],
    &["MqttBrokerRestarting", "MqttPeerDeliveryDropped"],
    &["MqttNodeFenced", "MqttRaftNoLeader", "MqttClusterOffline", "MqttPublishStalled"],
    &["MqttMembershipDiverged"],
];

/// Alerts that need five brokers: of three, one that serves clients reaches every shard.
const BY_FIVE: &[&str] = &["MqttShardUnreachable"];

/// Alerts that these tests do not provoke: why, and file and name of the test that moves their metrics. Each has a case in
/// `monitoring/tests` as well.
const ELSEWHERE: &[(&str, &str, &str, &str)] = &[
    (
        "MqttAuthenticationSourceDown",
        "needs a database",
        "tests/broker/tests/process/sql/mod.rs",
        "users_of_emqx_4_in_mariadb_log_in_with_their_rules",
    ),
    (
        "MqttSubscriptionsRevoked",
        "the rules do not change",
        "tests/broker/tests/process/tokens.rs",
        "a_change_of_the_rules_of_a_group_reaches_a_connected_client",
    ),
    (
        "MqttTaskPanicked",
        "the program has no known fault to provoke",
        "broker/supervise/src/lib.rs",
        "a_contained_panic_is_counted_and_ends_nothing_else",
    ),
    (
        "MqttRaftFollowerLag",
        "a broker that is stopped has no metrics, and is level with the others before the alert fires",
        "broker/tests/node/groups.rs",
        "nodes_report_only_the_groups_that_they_are_replicas_of",
    ),
    (
        "MqttProxyDown",
        "needs HAProxy",
        "tests/broker/tests/process/proxy/pod.rs",
        "a_reload_of_haproxy_drops_nobody_and_a_bad_file_changes_nothing",
    ),
    (
        "MqttProxyNoBroker",
        "needs HAProxy",
        "tests/broker/tests/process/proxy/mod.rs",
        "bans_and_rates_behind_haproxy_hit_the_address_of_the_client",
    ),
    (
        "MqttProxyConnectionsNearLimit",
        "needs HAProxy",
        "tests/broker/tests/process/proxy/pod.rs",
        "a_full_haproxy_answers_probes_and_closes_silent_sockets",
    ),
    (
        "MqttMemoryNearWatermark",
        "it would lower the limits for the other clients of these tests",
        "tests/broker/tests/process/hostile/hoards.rs",
        "clients_that_reach_all_limits_do_not_exhaust_the_memory",
    ),
    ("MqttFsyncSlow", "takes a slow disk", MYSELF, "every_alert_fires_and_clears_on_running_brokers"),
];
const MYSELF: &str = "tests/broker/tests/process/alerts/mod.rs";

/// Alerts about the operator. It needs an API server, so the test `BY_OPERATOR_TEST` provokes them.
const BY_OPERATOR: [&str; 11] = [
    "MqttAccessDocumentLarge",
    "MqttClusterNotConverged",
    "MqttClusterNotReady",
    "MqttDrainBlocked",
    "MqttDriftFight",
    "MqttOperatorDown",
    "MqttOperatorRestarting",
    "MqttReconcileFailing",
    "MqttRolloutStuck",
    "MqttUserNotReady",
    "MqttWatchFailing",
];
/// File and name of that test.
const BY_OPERATOR_TEST: (&str, &str) =
    ("operator/tests/api_server/alerts.rs", "fn every_alert_about_the_operator_fires_and_clears(");

/// Metrics that stay zero here, with the reason.
const STILL: [(&str, &str); 6] = [
    ("mqtt_broker_shards_unreachable", "with three brokers, one that serves clients reaches every shard"),
    ("mqtt_broker_draining", "it is 1 only while a broker stops"),
    ("mqtt_broker_acl_subscriptions_revoked_total", "the rules do not change"),
    ("mqtt_broker_auth_source_down", "no database of users is configured"),
    ("mqtt_broker_auth_source_queries_total", "no database of users is configured"),
    ("mqtt_broker_task_panics_total", "the program has no known fault to provoke"),
];

/// Shards of a cluster whose manifest does not say how many.
const SHARDS: usize = 8;
/// How the series begins that a broker has for each shard of which it is a replica.
const SHARD_SERIES: &str = r#"mqtt_broker_raft_has_leader{group="shard-"#;

const CLUSTER: &str = r#"
apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  replicas: 3
  resources: {requests: {memory: 128Mi}, limits: {memory: 128Mi}}
  mqtt: {maxConnectionsPerNode: 120, maxRetainedBytes: 64Ki}
  sessions: {maxQueuedMessages: 300}
  listeners:
  - {name: mqtt, protocol: mqtt, port: 1883}
  - {name: mqtts, protocol: mqtts, port: 8883, tls: {secretName: prod-tls}}
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: tester}
spec:
  clusterRef: {name: prod}
  authentication: {password: {generate: true}}
  acl:
  - {allow: [Publish, Subscribe], topics: ["t/#"]}
"#;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn every_alert_is_provoked_here_or_has_another_test() -> Result<()> {
    let provoked = BY_CLIENTS.iter().chain(&BY_MACHINE).chain(&BY_FAULTS).flat_map(|alerts| alerts.iter().copied());
    let elsewhere = ELSEWHERE.iter().map(|(alert, ..)| *alert).chain(BY_OPERATOR).chain(BY_FIVE.iter().copied());
    let listed: Vec<&str> = provoked.chain(elsewhere).collect();
    let catalogue = Catalogue::shipped()?;
    let all: BTreeSet<&str> = catalogue.alerts().iter().map(|alert| alert.name.as_str()).collect();
    assert_eq!(listed.iter().copied().collect::<BTreeSet<_>>(), all);
    assert_eq!(listed.len(), all.len(), "an alert is listed twice");
    for (alert, _, path, test) in ELSEWHERE {
        let text = std::fs::read_to_string(root().join(path))?;
        let exists = [format!("fn {test}("), format!("func {test}(")].iter().any(|head| text.contains(head));
        assert!(exists, "{alert}: {path} has no test {test}");
    }
    let (path, test) = BY_OPERATOR_TEST;
    let text = std::fs::read_to_string(root().join(path))?;
    for name in [test.to_owned()].into_iter().chain(BY_OPERATOR.map(|alert| format!("\"{alert}\""))) {
        assert!(text.contains(&name), "{path} lacks {name}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs prometheus in PATH (tests/kubernetes/build makes it), and user namespaces"]
async fn every_alert_fires_and_clears_on_running_brokers() -> Result<()> {
    let folder = folder().await?;
    let machine = Machine::new(folder.path())?;
    let local = machine.start(&folder.path().join("data")).await?;
    let watch = Watch::start(&local, folder.path()).await?;
    let tester = Tester::new(&local)?;
    let clients = Box::pin(faults::by_clients(&tester, &watch));
    tokio::try_join!(clients, Box::pin(machine::by_machine(&machine, &local, &watch)))?;
    Box::pin(faults::by_faults(&tester, &watch)).await?;
    let mut still = watch.now().unmoved;
    still.retain(|name| !STILL.iter().any(|(known, _)| name == known));
    assert_eq!(still, BTreeSet::new(), "metrics without any value but zero");
    local.stop().await
}

/// Brokers 2 and 3 are two of the three voters of some shards, and the others are a majority of all groups of the cluster.
#[tokio::test]
#[ignore = "needs prometheus in PATH (tests/kubernetes/build makes it)"]
async fn a_shard_without_a_majority_raises_an_alert_while_three_of_five_brokers_serve() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 5)?, &folder.path().join("data"), free_port()?).await?;
    let has_settled = async || shards_are_spread(&local).await?.then_some(());
    wait::until("the shards are spread over five brokers", Duration::from_mins(2), has_settled).await?;
    let watch = Watch::start(&local, folder.path()).await?;
    let stopped = [local.pause(2)?, local.pause(3)?];
    watch.fires(BY_FIVE).await?;
    // The alert can fire while the others still elect leaders.
    let ports = [local.http_port(0)?, local.http_port(1)?, local.http_port(4)?];
    let all_serve = async || {
        for port in ports {
            scrape::get("127.0.0.1", port, "/readyz", Duration::from_secs(1)).await.ok()?;
        }
        Some(())
    };
    wait::until("the other three brokers are ready", Duration::from_mins(1), all_serve).await?;
    drop(stopped);
    watch.clears(BY_FIVE).await?;
    local.stop().await
}

/// Returns whether each shard has a leader, and replicas on exactly the three brokers in a row that begin at its number.
/// The number of replicas alone is the same while the first three brokers have them all.
pub(crate) async fn shards_are_spread(local: &Local) -> Option<bool> {
    let brokers = local.addresses().len();
    for ordinal in 0..brokers {
        let page = local.metrics(ordinal).await.ok()?;
        let found: BTreeSet<String> =
            page.lines().filter(|line| line.starts_with(SHARD_SERIES)).map(str::to_owned).collect();
        let shards = (0..SHARDS).filter(|shard| (ordinal + brokers - shard % brokers) % brokers < 3);
        let wanted: BTreeSet<String> = shards.map(|shard| format!("{SHARD_SERIES}{shard}\"}} 1")).collect();
        if found != wanted {
            return Some(false);
        }
    }
    Some(true)
}
