//! The alerts about the operator fire and clear: objects that it cannot apply, and requests that fail, provoke them, and a
//! Prometheus with the shipped rules reads its metrics. Durations of the rules are divided by
//! [`SPEED`](super::prometheus::SPEED).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use covey_operator::alerts::catalogue::{Catalogue, Settings};
use covey_operator::{Options, run_with, scrape};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, Secret, Service};
use kube::Client;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::interruptions::unwatched;
use super::passes::{create_cluster, create_user, relabel};
use super::prometheus::Prometheus;
use super::{broker, rights, started, until, users};

/// Loopback addresses that nothing else uses.
const OPERATOR: &str = "127.81.0.1:9465";
const PROMETHEUS: &str = "127.81.0.1:9090";
/// Time within which an alert must fire after its fault has begun, and clear after its end. One has to last for an hour,
/// which is a minute here.
const LIMIT: Duration = Duration::from_mins(3);
/// Restarts of the operator that raise an alert.
const RESTARTS: u32 = 3;

/// Alerts that fire while the operator works.
const ALERTS: [&str; 9] = [
    "MqttAccessDocumentLarge",
    "MqttClusterNotConverged",
    "MqttClusterNotReady",
    "MqttDrainBlocked",
    "MqttDriftFight",
    "MqttOperatorRestarting",
    "MqttReconcileFailing",
    "MqttRolloutStuck",
    "MqttUserNotReady",
];

/// An operator in this process.
struct Operator {
    shutdown: CancellationToken,
    running: JoinHandle<()>,
}

impl Operator {
    fn start(client: &Client) -> Self {
        let shutdown = CancellationToken::new();
        let options = Options { http: OPERATOR.parse().unwrap(), ..Options::default() };
        let running = run_with(rights::operator(client), options, shutdown.clone());
        let running = tokio::spawn(async move { running.await.unwrap() });
        Self { shutdown, running }
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.running.await.unwrap();
    }
}

fn api<K>(client: &Client) -> Api<K>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
{
    Api::namespaced(client.clone(), "default")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN, and prometheus in PATH"]
async fn every_alert_about_the_operator_fires_and_clears() {
    let server = started().await;
    let client = &server.client;
    // A document of 8 MiB would take minutes.
    let thresholds = [("MqttAccessDocumentLarge".to_owned(), 0.0001)].into();
    let settings = Settings { thresholds, ..Settings::default() };
    let catalogue = with_longer_ranges().adjusted(&settings).unwrap();
    let (address, operator) = (PROMETHEUS.parse().unwrap(), OPERATOR.parse().unwrap());
    let prometheus = Prometheus::start(server.folder(), address, &catalogue, &[], operator).unwrap();
    fires(&prometheus, &["MqttOperatorDown"]).await;

    make_faults(client).await;
    restart_often(client).await;
    let operator = Operator::start(client);
    let first = outdated_node(client).await;
    tokio::select! {
        () = change_for_ever(client) => {}
        () = fires(&prometheus, &ALERTS) => {}
    }

    let others = correct_faults(client).await;
    clears(&prometheus, &ALERTS).await;
    clears(&prometheus, &["MqttOperatorDown"]).await;
    drop((first, others));
    operator.stop().await;
    fail_watches(client, &prometheus).await;
}

/// Runs an operator whose watches fail for some time.
async fn fail_watches(client: &Client, prometheus: &Prometheus) {
    let watches_fail = Arc::new(AtomicBool::new(true));
    let operator = Operator::start(&unwatched(client.clone(), &watches_fail));
    fires(prometheus, &["MqttWatchFailing"]).await;
    watches_fail.store(false, Ordering::Relaxed);
    clears(prometheus, &["MqttWatchFailing"]).await;
    operator.stop().await;
}

/// Returns the shipped catalogue with three times as long a range for restarts. Operators do not start faster when the
/// durations are divided, and four starts can take more than 30 s. The range for failed watches is longer too, because
/// they pause for up to 3 s of its 5 s.
fn with_longer_ranges() -> Catalogue {
    let shipped = include_str!("../../src/alerts/catalogue.yaml");
    let starts = r#"process_start_time_seconds{job="mqtt-operator"}[30m]"#;
    assert!(shipped.contains(starts), "no rule has {starts}");
    let errors = "mqtt_operator_watch_errors_total[5m]";
    assert!(shipped.contains(errors), "no rule has {errors}");
    let shipped = shipped.replace(errors, &errors.replace("5m", "20m"));
    Catalogue::parse(&shipped.replace(starts, &starts.replace("30m", "90m"))).unwrap()
}

/// Waits until each of these alerts has fired.
async fn fires(prometheus: &Prometheus, alerts: &[&str]) {
    let started = Instant::now();
    let mut missing: BTreeSet<&str> = alerts.iter().copied().collect();
    while !missing.is_empty() {
        assert!(started.elapsed() < LIMIT, "these do not fire: {missing:?}");
        sleep(Duration::from_millis(500)).await;
        // It does not answer before it has started.
        let firing = prometheus.firing().await.unwrap_or_default();
        missing.retain(|alert| !firing.contains(*alert));
    }
}

/// Waits until none of these alerts fires.
async fn clears(prometheus: &Prometheus, alerts: &[&str]) {
    let started = Instant::now();
    loop {
        let firing = prometheus.firing().await.unwrap();
        let left: Vec<&str> = alerts.iter().copied().filter(|alert| firing.contains(*alert)).collect();
        if left.is_empty() {
            return;
        }
        assert!(started.elapsed() < LIMIT, "these do not clear: {left:?}");
        sleep(Duration::from_millis(500)).await;
    }
}

/// Creates a cluster that cannot be applied, because its name is taken, with a user that has no password and one whose rules
/// are long.
async fn make_faults(client: &Client) {
    let service = json!({"metadata": {"name": "prod"}, "spec": {"ports": [{"port": 1883}]}});
    api::<Service>(client).create(&PostParams::default(), &serde_json::from_value(service).unwrap()).await.unwrap();
    create_cluster(client, json!({"replicas": 3})).await;
    create_user(client, "lost", json!({"authentication": {"password": {"secretRef": {"name": "missing"}}}})).await;
    let topics: Vec<String> = (0..32).map(|number| format!("{number}/{}", "x".repeat(100))).collect();
    create_user(client, "long", json!({"acl": [{"allow": ["Publish"], "topics": topics}]})).await;
}

/// Starts operators, and stops each as soon as Prometheus has read its metrics.
async fn restart_often(client: &Client) {
    let last = RefCell::new(String::new());
    for _ in 0..RESTARTS {
        let operator = Operator::start(client);
        until("the metrics of the next operator", async || {
            let start = last_start().await;
            !start.is_empty() && last.replace(start.clone()) != start
        })
        .await;
        // The start is known to the second, and the next one must differ.
        sleep(Duration::from_secs(1)).await;
        operator.stop().await;
    }
}

/// Returns when the operator has started whose metrics Prometheus has read last. Empty if it reads none now.
async fn last_start() -> String {
    let address: SocketAddr = PROMETHEUS.parse().unwrap();
    let query = "/api/v1/query?query=process_start_time_seconds";
    let answer = scrape::get(&address.ip().to_string(), address.port(), query, Duration::from_secs(2)).await;
    let answer: Value = serde_json::from_slice(&answer.unwrap_or_default()).unwrap_or_default();
    answer.pointer("/data/result/0/value/1").and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Starts one of three nodes, whose pod runs an earlier template.
async fn outdated_node(client: &Client) -> broker::Node {
    let (secrets, sets) = (api::<Secret>(client), api::<StatefulSet>(client));
    until("the certificate", async || secrets.get_opt("prod-peer-tls").await.unwrap().is_some()).await;
    until("the StatefulSet", async || sets.get_opt("prod").await.unwrap().is_some()).await;
    // The status that the StatefulSet controller writes.
    let status = json!({"status": {"replicas": 1, "observedGeneration": 99, "updateRevision": "next"}});
    sets.patch_status("prod", &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
    broker::start(client, 0, "").await
}

/// Changes an object of the cluster again whenever the operator has put it back, as another tool does that manages it.
async fn change_for_ever(client: &Client) {
    loop {
        relabel::<Service>(client, "prod-peers").await;
        sleep(Duration::from_millis(500)).await;
    }
}

/// Ends all faults. Returns the nodes that were missing.
async fn correct_faults(client: &Client) -> Vec<broker::Node> {
    api::<Service>(client).delete("prod", &DeleteParams::default()).await.unwrap();
    for user in ["lost", "long"] {
        users(client).delete(user, &DeleteParams::default()).await.unwrap();
    }
    let mut nodes = Vec::new();
    for ordinal in 0..3 {
        if ordinal > 0 {
            nodes.push(broker::start(client, ordinal, "").await);
        }
        let label = Patch::Merge(json!({"metadata": {"labels": {"controller-revision-hash": "next"}}}));
        api::<Pod>(client).patch(&format!("prod-{ordinal}"), &PatchParams::default(), &label).await.unwrap();
    }
    nodes
}
