//! Clients that repeat one request and measure how long they wait.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use covey_codec::QoS;
use covey_mqtt::session::{Connected, Ended, Event, Message, Session as _, Sessions as _};
use covey_node::{Node, NodeSession};
use covey_types::ShardId;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::client::{Client, Role, message};
use crate::connection::subscription;
use crate::history::next_number;
use crate::scheduler::now;
use crate::world::{SHARDS, World};

/// Pause between two requests of a probe.
const PAUSE: Duration = Duration::from_millis(150);

#[derive(Clone, Copy)]
pub(crate) enum Request {
    /// A message to a durable session in each shard, until its PUBACK and all its deliveries. It also goes to a transient
    /// session on each node with a lease and without a probe.
    Publish,
    /// The same with an empty retained message, which also needs the retained group.
    Retain,
    /// A SUBSCRIBE of a new filter, until its SUBACK.
    Subscribe,
}

/// One probe on each of some nodes.
pub(crate) struct Probes(Vec<Arc<Probe>>);

impl Probes {
    /// Runs until the probes are connected to the nodes with these ordinals. Once started, they begin requests for `time`.
    pub(crate) fn new(
        world: &mut World,
        ordinals: impl Iterator<Item = usize>,
        request: Request,
        time: Duration,
    ) -> Self {
        let ordinals: Vec<_> = ordinals.collect();
        let spawn = |ordinal: usize| {
            let probe = Arc::new(Probe::default());
            if ordinals.contains(&ordinal) {
                world.machines[ordinal].spawn(|(node, _)| probe.clone().run(node, request, time));
            } else {
                world.machines[ordinal].spawn(|(node, _)| probe.clone().listen(node, time));
            }
            probe
        };
        let takes_part = |ordinal: &usize| ordinals.contains(ordinal) || world.machines[*ordinal].has_lease();
        let probes: Vec<_> = (0..world.machines.len()).filter(takes_part).map(spawn).collect();
        world.run_until("the probes are ready", |_| probes.iter().all(|probe| probe.ready.get().is_some()));
        Self(probes)
    }

    pub(crate) fn start(&self) {
        self.0.iter().for_each(|probe| probe.start.cancel());
    }

    /// Runs until the probes have ended. Returns the longest wait among the requests that were answered later than `after` the start.
    pub(crate) fn longest_wait(&self, world: &mut World, after: Duration) -> Duration {
        world.run_until("the probes have ended", |_| self.0.iter().all(|probe| probe.waits.get().is_some()));
        let waits = self.0.iter().flat_map(|probe| probe.waits.get().unwrap());
        waits.filter(|wait| wait.end > after).map(|wait| wait.end.saturating_sub(wait.start)).max().unwrap()
    }
}

#[derive(Default)]
struct Probe {
    /// Set when the sessions have subscribed.
    ready: OnceLock<()>,
    start: CancellationToken,
    /// Times of each request and its answer, since the start. Set at the end.
    waits: OnceLock<Vec<Range<Duration>>>,
}

impl Probe {
    async fn run(self: Arc<Self>, node: Arc<Node>, request: Request, time: Duration) {
        let topic = new_topic();
        let mut sessions = join_all(ShardId::all(SHARDS).map(|shard| connect(&node, shard, &topic))).await;
        self.ready.set(()).unwrap();
        self.start.cancelled().await;
        let (start, mut waits) = (now(), Vec::new());
        let elapsed = || now().saturating_sub(start);
        while elapsed() < time {
            let sent = elapsed();
            match request {
                Request::Publish => publish(&mut sessions, message(0, &topic, QoS::AtLeastOnce, false)).await,
                Request::Retain => {
                    let empty = Message { payload: Bytes::new(), ..message(0, &topic, QoS::AtLeastOnce, true) };
                    publish(&mut sessions, empty).await;
                }
                Request::Subscribe => subscribe(&sessions[0].session, &new_topic()).await,
            }
            waits.push(sent..elapsed());
            sleep(PAUSE).await;
        }
        for connected in sessions {
            connected.session.end(Ended { drop_will: true, expiry: Some(Duration::ZERO) });
        }
        self.waits.set(waits).unwrap();
    }

    /// Takes the messages of all probes in a transient session, and measures nothing.
    async fn listen(self: Arc<Self>, node: Arc<Node>, time: Duration) {
        let Connected { session, mut events, .. } = connect_transient(&node).await;
        subscribe(&session, "probe/+").await;
        self.waits.set(Vec::new()).unwrap();
        self.ready.set(()).unwrap();
        self.start.cancelled().await;
        let end = Instant::now() + time;
        while let Ok(Some(Event::Deliver(delivery))) = timeout_at(end, events.recv()).await {
            session.acknowledge(delivery.packet_id.unwrap());
        }
        session.end(Ended { drop_will: true, expiry: None });
    }
}

fn new_topic() -> String {
    format!("probe/{}", next_number())
}

fn new_client() -> Client {
    Client::new(usize::MAX - usize::try_from(next_number()).unwrap(), Role::Leaver, QoS::AtLeastOnce)
}

/// Returns a new durable session of this shard, which subscribes to the topic.
async fn connect(node: &Node, shard: ShardId, topic: &str) -> Connected<NodeSession> {
    let client = std::iter::repeat_with(new_client).find(|client| client.shard() == shard).unwrap();
    let connected = node.sessions().connect(client.request(Duration::from_secs(1), None)).await.unwrap();
    subscribe(&connected.session, topic).await;
    connected
}

pub(crate) async fn connect_transient(node: &Node) -> Connected<NodeSession> {
    node.sessions().connect(new_client().request(Duration::ZERO, None)).await.unwrap()
}

pub(crate) async fn subscribe(session: &NodeSession, topic: &str) {
    let reasons = session.subscribe(vec![subscription(topic, QoS::AtLeastOnce)]).await;
    assert!(!reasons[0].is_error(), "a probe was refused: {reasons:?}");
}

async fn publish(sessions: &mut [Connected<NodeSession>], message: Message) {
    sessions[0].session.publish(message, None).await;
    for Connected { session, events, .. } in sessions {
        let Some(Event::Deliver(delivery)) = events.recv().await else { panic!("a probe was closed") };
        session.acknowledge(delivery.packet_id.unwrap());
    }
}
