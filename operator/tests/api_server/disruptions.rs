//! Never two nodes of one cluster out: rollouts with everything that can happen to them at the same time. The controllers
//! of Kubernetes are real, [`Machines`] takes the place of the kubelets, and a [`super::record::Record`] judges each event.

use std::sync::Arc;
use std::time::Duration;

use covey_crds::MqttCluster;
use covey_operator::Options;
use covey_operator::cluster::reconcile::reconcile;
use covey_operator::cluster::validate::ImageDefaults;
use covey_operator::context::Context;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Namespace;
use kube::Client;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::interruptions::{Late, Lifetime, delayed, mortal};
use super::machines::Machines;
use super::passes::context_for;
use super::record::{DRAIN, NODES};
use super::{rights, server, started};

/// A rollout whose operator is killed at every request takes most of a minute on a slow core.
const DEADLINE: Duration = Duration::from_mins(3);
/// Time between two passes over a cluster.
const PAUSE: Duration = Duration::from_millis(100);

/// A namespace with clusters of three nodes that all serve.
struct Place {
    client: Client,
    namespace: &'static str,
    clusters: &'static [&'static str],
    machines: Arc<Machines>,
    running: tokio::task::JoinHandle<()>,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl Place {
    async fn start(client: &Client, namespace: &'static str, clusters: &'static [&'static str]) -> Self {
        let place = Self::create(client, namespace, clusters, NODES).await;
        let operator = place.operator(rights::operator(client), "1");
        tokio::select! {
            () = place.operate(&operator) => {}
            () = place.settled() => {}
        }
        place
    }

    /// Creates clusters on which no operator works yet.
    async fn create(
        client: &Client,
        namespace: &'static str,
        clusters: &'static [&'static str],
        replicas: u32,
    ) -> Self {
        let object: Namespace = serde_json::from_value(json!({"metadata": {"name": namespace}})).unwrap();
        Api::<Namespace>::all(client.clone()).create(&PostParams::default(), &object).await.unwrap();
        let machines = Machines::new(client, namespace, clusters);
        let running = tokio::spawn(Arc::clone(&machines).run());
        let place = Self { client: client.clone(), namespace, clusters, machines, running };
        for name in clusters {
            let spec = json!({"replicas": replicas, "rollout": {"minReadySeconds": 0}});
            let cluster = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
            place.objects().create(&PostParams::default(), &cluster).await.unwrap();
        }
        place.machines.record.lock().image = "covey:1".into();
        place
    }

    fn objects(&self) -> Api<MqttCluster> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    /// Returns the context of an operator that has just started, whose brokers have this tag by default.
    fn operator(&self, client: Client, tag: &str) -> Arc<Context> {
        let image = ImageDefaults { image: format!("covey:{tag}"), ..ImageDefaults::default() };
        context_for(client, Options { namespaces: vec![self.namespace.into()], image, ..Options::default() })
    }

    /// Changes the image in the manifest of cluster `prod`.
    async fn roll(&self, tag: &str) {
        self.machines.record.lock().image = format!("covey:{tag}");
        let image = Patch::Merge(json!({"spec": {"image": {"repository": "covey", "tag": tag}}}));
        self.objects().patch("prod", &PatchParams::default(), &image).await.unwrap();
    }

    /// Runs passes over all clusters until it is dropped, which is the death of the operator.
    async fn operate(&self, context: &Arc<Context>) {
        join_all(self.clusters.iter().map(|cluster| self.work_on(context, cluster))).await;
    }

    async fn work_on(&self, context: &Arc<Context>, cluster: &str) {
        loop {
            // A pass that fails is tried again.
            drop(Box::pin(reconcile(context, self.namespace, cluster)).await);
            sleep(PAUSE).await;
        }
    }

    async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let started = Instant::now();
        while !holds().await {
            let record = &self.machines.record;
            assert!(started.elapsed() < DEADLINE, "{}: {what} did not come: {:#?}", self.namespace, record.lock());
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn settled(&self) {
        self.until("a settled cluster", async || self.machines.are_settled()).await;
    }

    /// Evicts a pod of cluster `prod` as `kubectl drain` does. Returns whether the API server permits it.
    async fn drain(&self, ordinal: u32) -> bool {
        let name = format!("prod-{ordinal}");
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name},
            "deleteOptions": {"gracePeriodSeconds": DRAIN}
        });
        let pods = self.machines.pods();
        match pods.create_subresource::<_, Value>("eviction", &name, &PostParams::default(), &eviction).await {
            Ok(_) => true,
            // The budget does not allow it, or the pod is missing or was changed at this moment.
            Err(kube::Error::Api(status)) if [404, 409, 429].contains(&status.code) => false,
            Err(error) => panic!("{error}"),
        }
    }

    async fn drain_at_random(&self) {
        loop {
            sleep(Duration::from_millis(rand::random_range(0..600))).await;
            self.drain(rand::random_range(0..NODES)).await;
        }
    }

    /// Fails if a pod that served was evicted while another one did not.
    fn check(&self) {
        let record = self.machines.record.lock();
        assert!(record.faults.is_empty(), "{}: {record:#?}", self.namespace);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN"]
async fn never_two_nodes_of_a_cluster_are_out() {
    let mut server = started().await;
    server.start_controllers(&server::binaries());
    let client = &server.client;
    // Most of the time they wait.
    tokio::join!(
        Box::pin(machines_are_drained_during_rollouts(client)),
        Box::pin(the_operator_is_killed_at_every_request(client)),
        Box::pin(a_new_operator_rolls_one_cluster_after_the_other(client)),
        Box::pin(a_broker_stops_at_start_and_another_node_is_cut_off(client)),
        Box::pin(the_only_voter_stays_until_the_new_nodes_have_its_data(client)),
    );
}

async fn the_only_voter_stays_until_the_new_nodes_have_its_data(client: &Client) {
    let place = Place::create(client, "growth", &["prod"], 1).await;
    let operator = place.operator(rights::operator(client), "1");
    let peers = place.machines.peers("prod");
    let serve = |mut ordinals: std::ops::Range<u32>| ordinals.all(|ordinal| peers.lock().serves(ordinal));
    let first = || place.machines.record.lock().uids("prod")[&0].clone();
    let steps = async {
        place.until("the first node", async || serve(0..1) && place.machines.are_whole()).await;
        peers.lock().holds_up_newcomers = true;
        let before = first();
        let three = Patch::Merge(json!({"spec": {"replicas": NODES}}));
        place.objects().patch("prod", &PatchParams::default(), &three).await.unwrap();
        place.until("the new nodes", async || serve(0..NODES)).await;
        // Several passes.
        for _ in 0..10 {
            sleep(PAUSE).await;
            assert!(!place.drain(0).await, "the only node with the data was drained");
        }
        assert_eq!(first(), before, "the operator evicted it, to give it the template of a larger cluster");
        peers.lock().holds_up_newcomers = false;
        place.until("an eviction that is permitted", async || place.drain(0).await).await;
        assert!(serve(1..NODES));
    };
    tokio::select! {
        () = place.operate(&operator) => {}
        () = steps => {}
    }
}

async fn machines_are_drained_during_rollouts(client: &Client) {
    let place = Place::start(client, "drains", &["prod"]).await;
    let operator = place.operator(rights::operator(client), "1");
    let rollouts = async {
        for tag in 2.. {
            place.roll(&tag.to_string()).await;
            place.settled().await;
            let record = place.machines.record.lock();
            if record.evicted > 3 && record.drained > 3 {
                break;
            }
        }
    };
    tokio::select! {
        () = place.operate(&operator) => {}
        () = place.drain_at_random() => {}
        () = rollouts => {}
    }
    a_late_eviction_spares_the_pod_in_the_place_of_the_chosen_one(&place).await;
    place.check();
    assert_eq!(place.machines.record.lock().most_out, 1);
}

async fn a_late_eviction_spares_the_pod_in_the_place_of_the_chosen_one(place: &Place) {
    let late = Arc::new(Late::default());
    let operator = place.operator(delayed(rights::operator(&place.client), &late), "1");
    place.settled().await;
    place.roll("late").await;
    let steps = async {
        place.until("an eviction", async || late.path.lock().is_some()).await;
        let before = place.machines.record.lock().uids("prod");
        let is_chosen = |ordinal: &u32| late.path.lock().iter().any(|path| path.contains(&format!("/prod-{ordinal}/")));
        let chosen = (0..NODES).find(is_chosen).unwrap();
        place.until("the drain", async || place.drain(chosen).await).await;
        let is_replaced = async || {
            let now = place.machines.record.lock().uids("prod");
            now.get(&chosen).is_some_and(|uid| *uid != before[&chosen]) && place.machines.are_whole()
        };
        place.until("the pod in its place", is_replaced).await;
        late.released.notify_one();
        place.until("the answer", async || late.answer.lock().is_some()).await;
        assert_eq!(*late.answer.lock(), Some(409));
    };
    tokio::select! {
        () = place.operate(&operator) => {}
        () = steps => {}
    }
}

/// Each new operator gets one request further than the one before, from the first request again whenever the state of the
/// pods has changed. So each is killed at another request before the next eviction, and one right after it.
async fn the_operator_is_killed_at_every_request(client: &Client) {
    let place = Place::start(client, "kills", &["prod"]).await;
    place.machines.record.lock().image = "covey:2".into();
    let peers = place.machines.peers("prod");
    let (started, mut requests, mut before, mut killed) = (Instant::now(), 0, None, 0);
    while !place.machines.are_settled() {
        let now = Some((place.machines.record.lock().evicted, peers.lock().missing()));
        requests = if now == before { requests + 1 } else { 1 };
        before = now;
        let lifetime = Lifetime::of(requests);
        peers.lock().lifetime = Some(Arc::clone(&lifetime));
        let operator = place.operator(mortal(rights::operator(client), &lifetime), "2");
        tokio::select! {
            () = place.operate(&operator) => {}
            () = lifetime.ended() => {}
        }
        killed += 1;
        assert!(started.elapsed() < DEADLINE, "the rollout does not end: {:#?}", place.machines.record.lock());
    }
    eprintln!("{killed} operators were killed during a rollout, in {:?}", started.elapsed());
    place.check();
    let record = place.machines.record.lock();
    assert_eq!((record.most_out, record.evicted), (1, 3));
}

/// As after `helm upgrade`, with an operator that is killed after each eviction.
async fn a_new_operator_rolls_one_cluster_after_the_other(client: &Client) {
    let place = Place::start(client, "fleet", &["first", "second", "third"]).await;
    place.machines.record.lock().image = "covey:2".into();
    while !place.machines.are_settled() {
        let operator = place.operator(rights::operator(client), "2");
        let before = place.machines.record.lock().evicted;
        let went_on = async || place.machines.are_settled() || place.machines.record.lock().evicted > before;
        tokio::select! {
            () = place.operate(&operator) => {}
            () = place.until("the next eviction", went_on) => {}
        }
    }
    place.check();
    let record = place.machines.record.lock();
    assert_eq!((record.most_out, record.most_rolling, record.evicted), (1, 1, 9));
}

async fn a_broker_stops_at_start_and_another_node_is_cut_off(client: &Client) {
    let place = Place::start(client, "faults", &["prod"]).await;
    let operator = place.operator(rights::operator(client), "1");
    let peers = place.machines.peers("prod");
    let steps = async {
        // The worst moment: the operator has chosen a pod and moved its leaderships away.
        peers.lock().cut_at_transfer = true;
        place.roll("broken").await;
        place.until("the cut", async || peers.lock().cut_off().is_some()).await;
        let cut = peers.lock().cut_off().unwrap();
        // Several passes.
        sleep(PAUSE * 10).await;
        assert_eq!(place.machines.record.lock().evicted, 0);
        peers.lock().cut(cut, false);

        place.until("the cause", async || is_named(&place).await && peers.lock().missing().len() == 1).await;
        let failed = peers.lock().missing()[0];
        let uids = place.machines.record.lock().uids("prod");
        let survivors: Vec<u32> = (0..NODES).filter(|ordinal| *ordinal != failed).collect();
        for &cut in &survivors {
            peers.lock().cut(cut, true);
            sleep(PAUSE * 5).await;
            for ordinal in 0..NODES {
                assert!(!place.drain(ordinal).await, "{ordinal} was evicted, {failed} fails and {cut} is cut off");
            }
            peers.lock().cut(cut, false);
            place.until("two of three", async || peers.lock().missing() == [failed]).await;
        }
        place.roll("1").await;
        place.settled().await;
        let now = place.machines.record.lock().uids("prod");
        assert!(survivors.iter().all(|ordinal| now[ordinal] == uids[ordinal]), "a pod that served was replaced");
    };
    tokio::select! {
        () = place.operate(&operator) => {}
        () = steps => {}
    }
    place.check();
}

/// Returns whether the conditions name the cause of a broker that stops after each start.
async fn is_named(place: &Place) -> bool {
    let status = place.objects().get("prod").await.unwrap().status.unwrap_or_default();
    let degraded = status.conditions.iter().find(|condition| condition.type_ == "Degraded");
    degraded.is_some_and(|one| one.reason == "NewTemplateFails" && one.message.contains("exit code 2: failed to read"))
}
