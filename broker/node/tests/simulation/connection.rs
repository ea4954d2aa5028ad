//! A client's connection: a task in the node's process that stands in for `covey-mqtt` and calls the `Sessions` trait.

use std::collections::BTreeSet;
use std::iter;
use std::time::Duration;

use covey_codec::{MqttStr, PacketId, QoS, ReasonCode};
use covey_mqtt::session::{
    self, Close, ConnectRequest, Connected, Ended, Message, Published, Session, Sessions, Subscription,
};
use covey_node::{NodeSession, NodeSessions};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::history::{ConnectionId, Event, Received, count, counted, is_abandoned, record};
use crate::machine::Machine;
use crate::scheduler::{TICK, now};
use crate::{ballast, pressure, subscription_limit, timers};

/// Interval at which the lease is read after a [`FromNode::Goodbye`]. The next epoch begins only after seconds without a lease.
const LEASE_LOOK: Duration = Duration::from_millis(500);

/// A packet of a client.
#[derive(Debug)]
pub(crate) enum ToNode {
    /// The packet id is 0 at QoS 0.
    Publish(u16, Box<Message>),
    Pubrel(u16),
    Subscribe(String, QoS),
    /// SUBSCRIBE with all filters of the [`ballast`].
    SubscribeBallast,
    /// SUBSCRIBE with No Local, whose SUBACK the client ignores.
    SubscribeNoLocal(&'static str),
    Unsubscribe(String),
    Pubrec(u16),
    /// PUBACK or PUBCOMP.
    Done(u16),
    /// With reason 0x00. No packet follows it.
    Disconnect,
}

/// A packet of a node.
#[derive(Debug)]
pub(crate) enum FromNode {
    Connack {
        present: bool,
        filters: Vec<String>,
    },
    /// CONNACK with an error, before any claim.
    Unavailable,
    /// PUBACK or PUBREC.
    Taken(u16),
    /// The same with reason 0x97.
    QuotaExceeded(u16),
    Pubcomp(u16),
    /// SUBACK or UNSUBACK.
    Confirmed(String),
    /// SUBACK for the [`ballast`].
    BallastGranted,
    /// The same with reason 0x97 for some of its filters.
    BallastRefused,
    /// SUBACK with reason 0x97.
    Refused(String),
    /// SUBACK with another error.
    Failed,
    Publish(Received),
    Pubrel(u16),
    /// The close after DISCONNECT, if the node has held its lease until the end of the connection was complete.
    Goodbye,
}

/// The client's end. Dropping it closes the connection without DISCONNECT.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    /// Ordinal of its machine.
    pub(crate) node: usize,
    /// `false` if it is certain that the node sends no claim for it.
    pub(crate) may_claim: bool,
    to: UnboundedSender<ToNode>,
    pub(crate) from: UnboundedReceiver<FromNode>,
}

impl Connection {
    pub(crate) fn open(id: ConnectionId, machines: &[Machine], node: usize, request: ConnectRequest) -> Self {
        tracing::debug!(connection = id, node, client = %request.client_id, "connecting");
        let ((to, packets), (out, from)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let listener = machines[node].listener();
        let may_claim = listener.is_some() && machines[node].node().is_some();
        if let Some(draining) = listener {
            // Without a budget it reads a DISCONNECT before the task of the client's next connection runs.
            machines[node]
                .spawn(|started| unconstrained(serve(started.0.sessions(), id, node, request, packets, out, draining)));
        }
        Self { id, node, may_claim, to, from }
    }

    pub(crate) fn send(&self, packet: ToNode) {
        tracing::trace!(connection = self.id, ?packet);
        drop(self.to.send(packet));
    }
}

/// Unacknowledged deliveries above which a node may close a worker: its limit of 256, less the window of a share. Each SUBSCRIBE
/// brings a new window, so a slow worker that often joins again gets there.
const HOARDED: usize = 256 - 32;

/// Answers that leave in the order of their requests.
type Answers = FuturesOrdered<BoxFuture<'static, FromNode>>;

async fn serve(
    sessions: NodeSessions,
    id: ConnectionId,
    node: usize,
    request: ConnectRequest,
    mut packets: UnboundedReceiver<ToNode>,
    out: UnboundedSender<FromNode>,
    draining: CancellationToken,
) {
    if !sessions.is_serving() {
        drop(out.send(FromNode::Unavailable));
        return;
    }
    let expires_soon = request.expiry == timers::SESSION_EXPIRY;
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
    let filters = filters.iter().map(ToString::to_string).filter(|filter| !filter.starts_with(ballast::PREFIX));
    answer(FromNode::Connack { present: session_present, filters: filters.collect() });
    let (mut publishes, mut others) = (Answers::new(), Answers::new());
    let (mut drop_will, mut unacknowledged) = (false, BTreeSet::new());
    while !drop_will {
        tokio::select! {
            // Deliveries first: an answer then shows that the client has what the node had for it before the request.
            biased;
            event = events.recv() => if event.and_then(|event| pass_on(id, event, &mut unacknowledged, &out)).is_none() {
                break;
            },
            () = draining.cancelled() => break,
            Some(packet) = publishes.next() => answer(packet),
            Some(packet) = others.next() => answer(packet),
            packet = packets.recv() => {
                let Some(first) = packet else {
                    // Its epoch has not ended, or an event would have closed it.
                    if expires_soon && sessions.is_serving() {
                        timers::record_held(id);
                    }
                    break;
                };
                // A broker handles the packets of one read together, so it never polls the answers to those before a DISCONNECT.
                for packet in iter::once(first).chain(iter::from_fn(|| packets.try_recv().ok())) {
                    drop_will = matches!(packet, ToNode::Disconnect);
                    if let ToNode::Done(id) = &packet {
                        unacknowledged.remove(id);
                    }
                    let answers = if matches!(packet, ToNode::Publish(..)) { &mut publishes } else { &mut others };
                    answers.extend(handle(&session, packet));
                }
            }
        }
    }
    session.report_unsent(&iter::from_fn(|| events.try_recv()).filter_map(ordered_packet).collect::<Vec<_>>());
    let ended = session.end(Ended { drop_will, expiry: None });
    // As in a broker, these are gone before the wait for the end.
    drop((session, events, publishes, others));
    if let Some(ended) = ended.filter(|_| drop_will) {
        say_goodbye(&sessions, id, ended, &out).await;
    }
}

/// Returns the packet id of a delivery above QoS 0.
fn ordered_packet(event: session::Event) -> Option<PacketId> {
    let session::Event::Deliver(delivery) = event else { return None };
    delivery.packet_id.filter(|_| delivery.message.qos > QoS::AtMostOnce)
}

/// Records [`Event::Lapsed`] when it is dropped, which a crash does too.
struct Lapse(ConnectionId);

impl Drop for Lapse {
    fn drop(&mut self) {
        record(Event::Lapsed { connection: self.0 });
    }
}

/// Waits for the end of a connection after its DISCONNECT, and then for as long as the node has its lease.
///
/// `ended` also resolves if the epoch ends, or if publishes are dropped for want of a lease. A lease at each tick excludes both.
async fn say_goodbye(
    sessions: &NodeSessions,
    id: ConnectionId,
    mut ended: BoxFuture<'static, ()>,
    out: &UnboundedSender<FromNode>,
) {
    while sessions.is_serving() && timeout(TICK / 2, &mut ended).await.is_err() {}
    if !sessions.is_serving() {
        return;
    }
    drop(out.send(FromNode::Goodbye));
    // The last publishes are routed but may not be committed. The node repeats them only within this epoch.
    let _lapse = Lapse(id);
    while sessions.is_serving() {
        sleep(LEASE_LOOK).await;
    }
}

/// Sends the packet of an event. Returns `None` if the event ends the connection. `unacknowledged` has the packet ids of its deliveries.
fn pass_on(
    id: ConnectionId,
    event: session::Event,
    unacknowledged: &mut BTreeSet<u16>,
    out: &UnboundedSender<FromNode>,
) -> Option<()> {
    if let session::Event::Deliver(delivery) = &event {
        unacknowledged.extend(delivery.packet_id.map(PacketId::get));
    }
    match event {
        session::Event::Deliver(delivery) => drop(out.send(FromNode::Publish(Received {
            message: str::from_utf8(&delivery.message.payload).unwrap().parse().unwrap(),
            topic: delivery.message.topic.to_string(),
            packet: delivery.packet_id.map_or(0, PacketId::get),
            qos: delivery.message.qos,
            dup: delivery.dup,
            retain: delivery.message.retain,
        }))),
        session::Event::Release(packet) => drop(out.send(FromNode::Pubrel(packet.get()))),
        session::Event::Flush(written) => {
            count(subscription_limit::FLUSHES);
            // Fails if the link to the leader has ended.
            written.send(()).ok();
        }
        session::Event::Survey(_) => unreachable!("nobody reviews access"),
        session::Event::Close(reason) => {
            count(match reason {
                Close::TakenOver => "takeovers",
                Close::Fenced => "fenced connections",
                Close::QueueFull if unacknowledged.len() > HOARDED => "workers that held too many messages",
                // Its transient session gets large messages, and nobody acknowledges them.
                Close::QueueFull if is_abandoned(id) => "abandoned connections with a full queue",
                Close::MemoryLimit if counted(pressure::TIGHT_BUDGETS) > 0 => "connections above a tight budget",
                other => panic!("connection {id} was closed: {other:?}"),
            });
            return None;
        }
    }
    Some(())
}

/// Passes a packet to the session and returns its answer, if it has one.
fn handle(session: &NodeSession, packet: ToNode) -> Option<BoxFuture<'static, FromNode>> {
    let id = |packet| PacketId::new(packet).unwrap();
    Some(match packet {
        ToNode::Publish(0, message) => {
            drop(session.publish(*message, None));
            return None;
        }
        ToNode::Publish(packet, message) => {
            let id = (message.qos == QoS::ExactlyOnce).then(|| id(packet));
            let answer = move |outcome| match outcome {
                Published::Accepted | Published::NoMatchingSubscribers => FromNode::Taken(packet),
                Published::QuotaExceeded => FromNode::QuotaExceeded(packet),
            };
            session.publish(*message, id).map(answer).boxed()
        }
        ToNode::Pubrel(packet) => session.release(id(packet)).map(move |_| FromNode::Pubcomp(packet)).boxed(),
        ToNode::Subscribe(filter, qos) => {
            subscribe(session, [filter.clone()], qos, FromNode::Confirmed(filter.clone()), FromNode::Refused(filter))
        }
        ToNode::SubscribeBallast => {
            subscribe(session, ballast::filters(), QoS::AtLeastOnce, FromNode::BallastGranted, FromNode::BallastRefused)
        }
        ToNode::SubscribeNoLocal(filter) => {
            drop(session.subscribe(vec![Subscription { no_local: true, ..subscription(filter, QoS::AtLeastOnce) }]));
            return None;
        }
        ToNode::Unsubscribe(filter) => {
            session.unsubscribe(vec![text(&filter)]).map(|_| FromNode::Confirmed(filter)).boxed()
        }
        ToNode::Pubrec(packet) => session.received(id(packet)).map(move |_| FromNode::Pubrel(packet)).boxed(),
        ToNode::Done(packet) => {
            session.acknowledge(id(packet));
            return None;
        }
        ToNode::Disconnect => return None,
    })
}

/// Subscribes to filters. The answer is `granted` if all of them are, and `refused` if a limit is the only reason against that.
fn subscribe(
    session: &NodeSession,
    filters: impl IntoIterator<Item = String>,
    qos: QoS,
    granted: FromNode,
    refused: FromNode,
) -> BoxFuture<'static, FromNode> {
    let wanted = filters.into_iter().map(|filter| subscription(&filter, qos));
    let suback = move |mut codes: Vec<ReasonCode>| {
        codes.retain(|code| code.is_error());
        if codes.is_empty() {
            granted
        } else if codes.iter().all(|code| *code == ReasonCode::QuotaExceeded) {
            refused
        } else {
            FromNode::Failed
        }
    };
    session.subscribe(wanted.collect()).map(suback).boxed()
}

pub(crate) fn subscription(filter: &str, qos: QoS) -> Subscription {
    let (no_local, retain_as_published, retain_handling, identifier) = Default::default();
    Subscription { filter: text(filter), qos, no_local, retain_as_published, retain_handling, identifier }
}

pub(crate) fn text(text: &str) -> MqttStr {
    MqttStr::new(text).unwrap()
}
