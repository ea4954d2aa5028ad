//! A client with a durable session that keeps to QoS 2: it connects again when its node closes it or does not answer, and
//! repeats what has no answer. What it counts is therefore exact, whichever node loses its lease meanwhile.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use covey_codec::{PacketId, QoS};
use covey_mqtt::session::{Connected, Event, Message, Published, Session, Sessions, Subscription};
use covey_node::NodeSession;
use tokio::time::{sleep, timeout};

use crate::test_cluster::{TestCluster, filter, request, within};

/// Time without an answer after which the client connects again.
const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) struct Client {
    name: String,
    /// Ordinals of the nodes that it tries, in turn.
    nodes: Vec<usize>,
    connected: Option<Connected<NodeSession>>,
    /// Events of this connection that came while the client waited for an answer.
    events: VecDeque<Event>,
    /// Packet ids of deliveries that it has taken and that the broker has not released.
    unreleased: BTreeSet<u16>,
    /// Payloads that it has taken, in order.
    pub(crate) taken: Vec<String>,
}

impl Client {
    pub(crate) fn new(name: &str, nodes: &[usize]) -> Self {
        let (events, unreleased, taken) = Default::default();
        Self { name: name.into(), nodes: nodes.to_vec(), connected: None, events, unreleased, taken }
    }

    /// Leaves its connection without a word, and uses these nodes from now on.
    pub(crate) fn move_to(&mut self, nodes: &[usize]) {
        (self.nodes, self.connected) = (nodes.to_vec(), None);
    }

    async fn connect(&mut self, cluster: &TestCluster) {
        while self.connected.is_none() {
            self.events.clear();
            self.connected = cluster.sessions(self.nodes[0]).connect(request(&self.name, 600)).await.ok();
            if self.connected.is_none() {
                self.nodes.rotate_left(1);
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Sends a request on the present connection; `None` if that ends without an answer.
    async fn attempt<T>(&mut self, send: &impl AsyncFn(&NodeSession) -> T) -> Option<T> {
        let Connected { session, events, .. } = self.connected.as_mut()?;
        let closed = async {
            while let Some(event) = events.recv().await.filter(|event| !matches!(event, Event::Close(_))) {
                self.events.push_back(event);
            }
        };
        let answer = tokio::select! {
            answer = timeout(PATIENCE, send(session)) => answer.ok(),
            () = closed => None,
        };
        if answer.is_none() {
            self.connected = None;
        }
        answer
    }

    /// Repeats a request until it is answered.
    pub(crate) async fn ask<T>(&mut self, cluster: &TestCluster, send: impl AsyncFn(&NodeSession) -> T) -> T {
        let what = format!("{} gets an answer", self.name);
        let asking = async {
            loop {
                self.connect(cluster).await;
                if let Some(answer) = self.attempt(&send).await {
                    return answer;
                }
            }
        };
        within(&what, Box::pin(asking)).await
    }

    /// Subscribes at QoS 2, without retained messages.
    pub(crate) async fn subscribe(&mut self, cluster: &TestCluster, topic: &str) {
        let wanted = Subscription { qos: QoS::ExactlyOnce, retain_handling: 2, ..filter(topic) };
        self.ask(cluster, async |session| session.subscribe(vec![wanted.clone()]).await).await;
    }

    /// Sends PUBLISH at QoS 2 and waits for PUBREC.
    pub(crate) async fn publish(&mut self, cluster: &TestCluster, message: Message, packet: u16) -> Published {
        let message = Message { qos: QoS::ExactlyOnce, ..message };
        self.ask(cluster, async |session| session.publish(message.clone(), PacketId::new(packet)).await).await
    }

    /// Sends PUBREL and waits for PUBCOMP.
    pub(crate) async fn release(&mut self, cluster: &TestCluster, packet: u16) {
        self.ask(cluster, async |session| session.release(PacketId::new(packet).unwrap()).await).await;
    }

    /// Takes deliveries up to the one with this payload. Returns its packet id, for which it has sent no PUBREC.
    pub(crate) async fn take_until(&mut self, cluster: &TestCluster, last: &str) -> PacketId {
        let what = format!("{} gets {last}", self.name);
        let taking = async {
            loop {
                match self.next_event(cluster).await {
                    Some(Event::Deliver(delivery)) => {
                        let packet = delivery.packet_id.unwrap();
                        if self.unreleased.insert(packet.get()) {
                            self.taken.push(String::from_utf8(delivery.message.payload.to_vec()).unwrap());
                        }
                        if delivery.message.payload == last {
                            return packet;
                        }
                        if self.pubrec(packet).await {
                            self.pubcomp(packet);
                        }
                    }
                    Some(Event::Release(packet)) => self.pubcomp(packet),
                    Some(Event::Flush(written)) => written.send(()).unwrap_or_default(),
                    Some(Event::Survey(_)) => {}
                    Some(Event::Close(_)) | None => self.connected = None,
                }
            }
        };
        within(&what, Box::pin(taking)).await
    }

    async fn next_event(&mut self, cluster: &TestCluster) -> Option<Event> {
        self.connect(cluster).await;
        match self.events.pop_front() {
            Some(event) => Some(event),
            None => timeout(PATIENCE, self.connected.as_mut()?.events.recv()).await.ok()?,
        }
    }

    /// Sends PUBREC and returns whether PUBREL came. From then on a delivery with this packet id is a new message.
    pub(crate) async fn pubrec(&mut self, packet: PacketId) -> bool {
        let released = self.attempt(&async |session: &NodeSession| session.received(packet).await).await.is_some();
        if released {
            self.unreleased.remove(&packet.get());
        }
        released
    }

    fn pubcomp(&mut self, packet: PacketId) {
        self.unreleased.remove(&packet.get());
        self.connected.as_ref().unwrap().session.acknowledge(packet);
    }
}
