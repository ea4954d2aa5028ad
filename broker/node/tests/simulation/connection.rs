//! A client's connection: a task in the node's process that stands in for `covey-mqtt` and calls the `Sessions` trait.

use covey_codec::{MqttStr, PacketId, QoS, ReasonCode};
use covey_mqtt::session::{
    self, Close, ConnectRequest, Connected, Ended, Message, Published, Session, Sessions, Subscription,
};
use covey_node::{NodeSession, NodeSessions};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio_util::sync::CancellationToken;

use crate::history::{ConnectionId, Event, Received, count, record};
use crate::machine::Machine;
use crate::scheduler::now;

/// A packet of a client.
#[derive(Debug)]
pub(crate) enum ToNode {
    Publish(u16, Box<Message>),
    Pubrel(u16),
    Subscribe(String, QoS),
    Unsubscribe(String),
    Pubrec(u16),
    /// PUBACK or PUBCOMP.
    Done(u16),
}

/// A packet of a node.
#[derive(Debug)]
pub(crate) enum FromNode {
    Connack {
        present: bool,
        filters: Vec<String>,
    },
    /// PUBACK or PUBREC.
    Taken(u16),
    Pubcomp(u16),
    /// SUBACK or UNSUBACK.
    Confirmed(String),
    /// SUBACK with an error.
    Refused,
    Publish(Received),
    Pubrel(u16),
}

/// The client's end. Dropping it closes the connection without DISCONNECT.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    to: UnboundedSender<ToNode>,
    pub(crate) from: UnboundedReceiver<FromNode>,
}

impl Connection {
    pub(crate) fn open(id: ConnectionId, machines: &[Machine], node: usize, request: ConnectRequest) -> Self {
        tracing::debug!(connection = id, node, client = %request.client_id, "connecting");
        let ((to, packets), (out, from)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        if let Some(draining) = machines[node].listener() {
            machines[node].spawn(|started| serve(started.0.sessions(), node, request, packets, out, draining));
        }
        Self { id, to, from }
    }

    pub(crate) fn send(&self, packet: ToNode) {
        tracing::trace!(connection = self.id, ?packet);
        drop(self.to.send(packet));
    }
}

/// Answers that leave in the order of their requests.
type Answers = FuturesOrdered<BoxFuture<'static, FromNode>>;

async fn serve(
    sessions: NodeSessions,
    node: usize,
    request: ConnectRequest,
    mut packets: UnboundedReceiver<ToNode>,
    out: UnboundedSender<FromNode>,
    draining: CancellationToken,
) {
    let Ok(Connected { session_present, filters, session, mut events, .. }) = sessions.connect(request).await else {
        return;
    };
    let answer = |packet| {
        // PUBREL of a transient session promises nothing and needs no lease.
        if !matches!(packet, FromNode::Pubrel(_)) {
            record(Event::Answered { node, at: now() });
        }
        drop(out.send(packet));
    };
    answer(FromNode::Connack { present: session_present, filters: filters.iter().map(ToString::to_string).collect() });
    let (mut publishes, mut others) = (Answers::new(), Answers::new());
    loop {
        tokio::select! {
            // Deliveries first: an answer then shows that the client has what the node had for it before the request.
            biased;
            event = events.recv() => match event.and_then(packet_of) {
                Some(packet) => drop(out.send(packet)),
                None => break,
            },
            () = draining.cancelled() => break,
            Some(packet) = publishes.next() => answer(packet),
            Some(packet) = others.next() => answer(packet),
            packet = packets.recv() => match packet {
                Some(packet @ ToNode::Publish(..)) => publishes.extend(handle(&session, packet)),
                Some(packet) => others.extend(handle(&session, packet)),
                None => break,
            },
        }
    }
    session.end(Ended { drop_will: false, expiry: None });
}

/// Returns `None` if the event ends the connection.
fn packet_of(event: session::Event) -> Option<FromNode> {
    match event {
        session::Event::Deliver(delivery) => Some(FromNode::Publish(Received {
            message: str::from_utf8(&delivery.message.payload).unwrap().parse().unwrap(),
            topic: delivery.message.topic.to_string(),
            packet: delivery.packet_id.unwrap().get(),
            qos: delivery.message.qos,
            dup: delivery.dup,
            retain: delivery.message.retain,
        })),
        session::Event::Release(packet) => Some(FromNode::Pubrel(packet.get())),
        session::Event::Survey(_) => unreachable!("nobody reviews access"),
        session::Event::Close(reason) => {
            count(match reason {
                Close::TakenOver => "takeovers",
                Close::Fenced => "fenced connections",
                other => panic!("a connection was closed: {other:?}"),
            });
            None
        }
    }
}

/// Passes a packet to the session and returns its answer, if it has one.
fn handle(session: &NodeSession, packet: ToNode) -> Option<BoxFuture<'static, FromNode>> {
    let id = |packet| PacketId::new(packet).unwrap();
    Some(match packet {
        ToNode::Publish(packet, message) => {
            let id = (message.qos == QoS::ExactlyOnce).then(|| id(packet));
            let taken = move |outcome| {
                assert_ne!(outcome, Published::QuotaExceeded, "no queue is full");
                FromNode::Taken(packet)
            };
            session.publish(*message, id).map(taken).boxed()
        }
        ToNode::Pubrel(packet) => session.release(id(packet)).map(move |_| FromNode::Pubcomp(packet)).boxed(),
        ToNode::Subscribe(filter, qos) => {
            let (no_local, retain_as_published, retain_handling, identifier) = Default::default();
            let wanted =
                Subscription { filter: text(&filter), qos, no_local, retain_as_published, retain_handling, identifier };
            let suback = |codes: Vec<ReasonCode>| match codes[0] {
                ReasonCode::GrantedQos1 | ReasonCode::GrantedQos2 => FromNode::Confirmed(filter),
                _ => FromNode::Refused,
            };
            session.subscribe(vec![wanted]).map(suback).boxed()
        }
        ToNode::Unsubscribe(filter) => {
            session.unsubscribe(vec![text(&filter)]).map(|_| FromNode::Confirmed(filter)).boxed()
        }
        ToNode::Pubrec(packet) => session.received(id(packet)).map(move |_| FromNode::Pubrel(packet)).boxed(),
        ToNode::Done(packet) => {
            session.acknowledge(id(packet));
            return None;
        }
    })
}

pub(crate) fn text(text: &str) -> MqttStr {
    MqttStr::new(text).unwrap()
}
