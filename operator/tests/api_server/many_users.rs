//! Clusters with many users: where their access document is, and how fast real brokers enforce one changed rule.
//! docs/sizing.md has the command that measures that with 10,000 users.

use std::time::Duration;

use covey_contract::names;
use covey_tests::client as mqtt;
use futures::StreamExt as _;
use futures::future::join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::passes::{approve_removal, create_cluster, document};
use super::process::Process;
use super::{broker, real, started_alone, users};

/// Users of the large document, and the rules that each has beyond five.
const LARGE: (usize, usize) = (2000, 20);

/// Returns the number of users, the number of changes, and the time within which 99 % of them must be in force. Without
/// `COVEY_TEST_USERS` it is a short run for a build that is not optimised; a change that waits for the next regular pass fails it.
#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
fn measurement() -> (usize, usize, Duration) {
    match std::env::var("COVEY_TEST_USERS") {
        Ok(count) => (count.parse().expect("COVEY_TEST_USERS is a number"), 100, Duration::from_secs(1)),
        Err(_) => (100, 10, Duration::from_secs(3)),
    }
}

fn name(number: usize) -> String {
    format!("line-{number:05}")
}

fn rules(number: usize, more: usize, last: &str) -> Value {
    let mut rules = vec![
        json!({"allow": ["Publish"], "topics": [format!("plant/{number}/telemetry/{{clientId}}/#")], "maxQos": 1}),
        json!({"allow": ["Subscribe"], "topics": [format!("plant/{number}/commands/#"), "plant/all/commands"]}),
        json!({"allow": ["Publish", "Subscribe"], "topics": [format!("plant/{number}/alarms/+")]}),
        json!({"deny": ["Subscribe"], "topics": ["plant/all/commands/secret"]}),
    ];
    let device =
        |device| json!({"allow": ["Publish"], "topics": [format!("plant/{number}/devices/{device}/telemetry/#")]});
    rules.extend((0..more).map(device));
    rules.push(json!({"allow": ["Subscribe"], "topics": [last]}));
    rules.into()
}

async fn create_users(client: &Client, (count, more): (usize, usize)) {
    let api = users(client);
    let params = PostParams::default();
    let create = |number: usize| {
        let spec = json!({
            "clusterRef": {"name": "prod"}, "clientIdPattern": format!("{}-*", name(number)), "acl": rules(number, more, "jobs/+")
        });
        let user = serde_json::from_value(json!({"metadata": {"name": name(number)}, "spec": spec})).unwrap();
        let (api, params) = (api.clone(), params.clone());
        async move { api.create(&params, &user).await.map(drop) }
    };
    let created: Vec<_> = futures::stream::iter(0..count).map(create).buffer_unordered(16).collect().await;
    assert!(created.iter().all(Result::is_ok), "{:?}", created.iter().find(|one| one.is_err()));
}

/// Waits until a condition holds, with a longer limit than [`super::until`].
async fn wait(what: &str, holds: impl AsyncFn() -> bool) {
    let started = Instant::now();
    while !holds().await {
        assert!(started.elapsed() < Duration::from_mins(10), "{what} did not come");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    eprintln!("{what} after {:.0?}", started.elapsed());
}

/// Waits until the status of the last user says that all nodes enforce it. The operator writes them in order.
async fn await_status(client: &Client, count: usize) {
    let synced = async || users(client).get(&name(count - 1)).await.unwrap().status?.synced_nodes;
    wait("the status of the users", async || synced().await.as_deref() == Some("3/3")).await;
}

async fn set_rules(client: &Client, number: usize, rules: Value) {
    let patch = Patch::Merge(json!({"spec": {"acl": rules}}));
    users(client).patch(&name(number), &PatchParams::default(), &patch).await.unwrap();
}

/// Changes a rule of a user that has a client on each broker. Returns the time from the request to the API server until each
/// of them is granted a subscription that was refused before.
async fn change(client: &Client, number: usize, round: usize) -> Duration {
    let (user, topic) = (name(number), format!("granted/{round}"));
    let password = real::password(client, &user).await;
    let connect = async |ordinal| {
        let options =
            mqtt::Options { clean_start: true, ..mqtt::Options::new(&format!("{user}-{ordinal}"), &user, &password) };
        let (mut device, _) = mqtt::Client::admitted(&real::address(ordinal), &options).await.unwrap();
        assert!(device.subscribe(&topic).await.unwrap().is_error());
        device
    };
    let devices = join_all(real::ORDINALS.map(connect)).await;
    let started = Instant::now();
    set_rules(client, number, rules(number, 0, &topic)).await;
    let granted = async |mut device: mqtt::Client| {
        while device.subscribe(&topic).await.unwrap().is_error() {
            assert!(started.elapsed() < Duration::from_secs(30), "change {round} did not come");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    join_all(devices.into_iter().map(granted)).await;
    started.elapsed()
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN and COVEY_BINARY"]
async fn one_changed_rule_is_soon_in_force_on_every_broker() {
    let (server, (count, changes, limit)) = (started_alone().await, measurement());
    let client = &server.client;
    let mut cluster = real::start(&server).await;
    // An operator that watches the import would make it last longer.
    cluster.operator.signal("TERM");
    assert!(cluster.operator.end().await);
    create_users(client, (count, 0)).await;
    cluster.operator = real::start_operator(&server);
    await_status(client, count).await;
    let mut times = Vec::new();
    for round in 0..changes {
        times.push(change(client, round * 197 % count, round).await);
        // So that changes come at different moments of the passes that follow the last one.
        tokio::time::sleep(Duration::from_millis(u64::try_from(round * 137 % 400).unwrap())).await;
    }
    times.sort_unstable();
    let [median, p99, longest] = [50, 99, 100].map(|percent| times[(changes * percent).div_ceil(100) - 1]);
    println!("{changes} changes among {count} users: median {median:.0?}, 99 % {p99:.0?}, longest {longest:.0?}");
    println!("the operator takes {} MiB, a broker {} MiB", cluster.operator.memory(), cluster.brokers[0].memory());
    assert!(p99 < limit, "{times:.0?}");
    let reported =
        async || users(client).get(&name((changes - 1) * 197 % count)).await.unwrap().status?.observed_generation;
    super::until("the status of the last change", async || reported().await > Some(1)).await;
}

async fn parts(client: &Client) -> usize {
    let parts = ListParams::default().labels(names::LABEL_ACCESS_PART);
    Api::<Secret>::namespaced(client.clone(), "default").list_metadata(&parts).await.unwrap().items.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_large_document_is_recorded_in_parts_and_a_change_of_it_is_sent_alone() {
    let server = started_alone().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 3})).await;
    let mut operator = Process::start(&server, "operator");
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    super::until("the StatefulSet", async || sets.get_opt("prod").await.unwrap().is_some()).await;
    let template = sets.get("prod").await.unwrap().spec.unwrap().template;
    let mut nodes = Vec::new();
    for ordinal in 0..3 {
        nodes.push(broker::start(client, ordinal, "").await);
    }
    create_users(client, LARGE).await;
    let enforced = async || nodes.iter().all(|node| node.state.lock().access.users as usize == LARGE.0);
    wait("the users are enforced", enforced).await;
    await_status(client, LARGE.0).await;

    let before = nodes[0].state.lock().whole;
    set_rules(client, 7, rules(7, 0, "jobs/+")).await;
    let rules_in_force = |node: &broker::Node| Some(node.state.lock().document.as_ref()?.user(&name(7))?.rules.len());
    super::until("the change", async || nodes.iter().all(|node| rules_in_force(node) == Some(5))).await;
    assert_eq!(nodes[0].state.lock().whole, before, "what has changed is sent, not the whole document");

    let secrets = parts(client).await;
    println!("the access document is in {} Secrets, the operator takes {} MiB", secrets + 1, operator.memory());
    assert!(secrets > 4, "{secrets}");
    let recorded = document(client).await;
    assert_eq!(Some(&recorded), nodes[2].state.lock().document.as_ref());
    let now = sets.get("prod").await.unwrap();
    assert_eq!(now.spec.unwrap().template, template, "no pod restarts because the document has grown");

    let (label, api) = (DeleteParams::default(), Api::<Secret>::namespaced(client.clone(), "default"));
    api.delete_collection(&label, &ListParams::default().labels(names::LABEL_ACCESS_PART)).await.unwrap();
    super::until("the deleted parts", async || parts(client).await > 4).await;
    users(client).delete_collection(&label, &ListParams::default().fields("metadata.name!=line-00007")).await.unwrap();
    let revoked = async || {
        approve_removal(client).await;
        nodes[1].state.lock().users == ["line-00007"]
    };
    wait("the revocation of all but one", revoked).await;
    wait("one Secret", async || parts(client).await == 0).await;
    assert_eq!(document(client).await.users.len(), 1);
    operator.signal("TERM");
    assert!(operator.end().await);
}
