//! The history of a test's clients, which the checker of the simulation judges at the end.
//!
//! All clients run in one task, so the events are in the order in which they happened. A client records a packet before it
//! sends it and after it has received it. The ledger adds two demands of its own, which rely on each message having one
//! subscriber: a message arrives as it was published, and QoS 1 arrives again only with DUP or because its publisher repeated it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use covey_checker::{ConnectionId, Event, MessageId, Received, SessionId, check};
use covey_codec::packet::Publish;
use covey_codec::{PacketId, QoS, ReasonCode};
use covey_contract::config::Fence;
use covey_tests::Result;
use covey_tests::client::Client;

/// The progress of one topic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flow {
    published: u64,
    /// Messages that the broker has acknowledged.
    pub(super) acknowledged: u64,
    /// Messages up to the newest one that has arrived. The checker finds gaps.
    pub(super) arrived: u64,
    /// Further arrivals.
    pub(super) again: u64,
}

impl Flow {
    /// Returns `true` if the last acknowledged message has arrived.
    pub(super) fn is_drained(self) -> bool {
        self.arrived >= self.acknowledged
    }
}

#[derive(Debug)]
struct Message {
    topic: String,
    retain: bool,
    /// Place among the messages of its topic, from 1.
    place: u64,
    has_arrived: bool,
    /// Further copies that may still arrive without DUP.
    repeats: u32,
}

#[derive(Debug, Default)]
struct State {
    events: Vec<Event>,
    messages: BTreeMap<MessageId, Message>,
    /// By topic.
    flows: BTreeMap<String, Flow>,
    connections: ConnectionId,
    /// Acknowledged messages that are not retained. Each has a subscriber.
    owed: u64,
}

/// The events of all clients, and the progress that tests wait for.
#[derive(Debug, Default)]
pub(super) struct Ledger(RefCell<State>);

impl Ledger {
    fn record(&self, event: Event) {
        self.0.borrow_mut().events.push(event);
    }

    /// Records a CONNACK and returns its session: the durable one with this number, or else a new one.
    pub(super) fn connected(&self, durable: Option<usize>, present: bool) -> SessionId {
        self.0.borrow_mut().connections += 1;
        let connection = self.connections();
        let session = durable.map_or(SessionId::Transient(connection), SessionId::Durable);
        self.record(Event::Connected { session, connection, has_will: false, present, filters: None });
        session
    }

    /// Subscribes and records it. Fails unless the broker grants the QoS.
    pub(super) async fn subscribe(&self, client: &mut Client, session: SessionId, topic: &str, qos: QoS) -> Result<()> {
        self.record(Event::Requested { session, filter: topic.to_owned(), subscribe: true });
        let answer = client.subscribe_at(topic, qos).await?;
        let granted = if qos == QoS::ExactlyOnce { ReasonCode::GrantedQos2 } else { ReasonCode::GrantedQos1 };
        ensure!(answer == granted, "the subscription to {topic} got {answer:?}");
        self.record(Event::Confirmed { session });
        Ok(())
    }

    /// Records a message that is about to be sent, and returns its number. Numbers count from 0, over all topics.
    pub(super) fn publish(&self, topic: &str, retain: bool) -> MessageId {
        let state = &mut *self.0.borrow_mut();
        let (number, flow) = (state.messages.len() as u64, state.flows.entry(topic.to_owned()).or_default());
        flow.published += 1;
        let sent = Message { topic: topic.to_owned(), retain, place: flow.published, has_arrived: false, repeats: 0 };
        state.messages.insert(number, sent);
        state.events.push(Event::Published { message: number, topic: topic.to_owned(), retain });
        number
    }

    /// Records that the publisher repeats a message because it got no answer. The broker may take both copies.
    pub(super) fn repeat(&self, number: MessageId, qos: QoS) {
        self.0.borrow_mut().messages.entry(number).and_modify(|sent| sent.repeats += 1);
        self.record(Event::Repeated { message: number, qos });
    }

    /// Records a PUBACK or PUBREC with success.
    pub(super) fn acknowledge(&self, number: MessageId) {
        let state = &mut *self.0.borrow_mut();
        let sent = &state.messages[&number];
        state.flows.entry(sent.topic.clone()).or_default().acknowledged += 1;
        state.owed += u64::from(!sent.retain);
        state.events.push(Event::Acknowledged { message: number });
    }

    /// Records a delivery, which is new unless the client awaits PUBREL for its packet id. Fails if it violates one of the
    /// ledger's own demands.
    pub(super) fn arrive(&self, session: SessionId, number: MessageId, message: &Publish, is_new: bool) -> Result<()> {
        let (topic, qos, dup, retain) = (message.topic.as_str(), message.qos, message.dup, message.retain);
        let packet = message.packet_id.map(PacketId::get).context("no packet id")?;
        let received = Received { message: number, topic: topic.to_owned(), packet, qos, dup, retain };
        self.record(Event::Delivered { session, received, is_new });

        let state = &mut *self.0.borrow_mut();
        let sent = state.messages.get_mut(&number).with_context(|| format!("message {number} was never published"))?;
        ensure!(sent.topic == topic && sent.retain == retain, "{sent:?} came on {topic}, with retain {retain}");
        let flow = state.flows.entry(topic.to_owned()).or_default();
        flow.arrived = flow.arrived.max(sent.place);
        if is_new && std::mem::replace(&mut sent.has_arrived, true) {
            flow.again += 1;
            if qos == QoS::AtLeastOnce && !dup {
                ensure!(sent.repeats > 0, "message {number} came again without DUP");
                sent.repeats -= 1;
            }
        }
        Ok(())
    }

    /// Returns the progress of a topic.
    pub(super) fn flow(&self, topic: &str) -> Flow {
        self.0.borrow().flows.get(topic).copied().unwrap_or_default()
    }

    /// Returns the number of connections that were admitted.
    pub(super) fn connections(&self) -> u64 {
        self.0.borrow().connections
    }

    /// Fails if the clients have failed, or if their history violates an invariant. The topics must be drained.
    pub(super) fn judge(&self, outcome: Result<()>) -> Result<()> {
        let state = self.0.borrow();
        let report = check(&state.events, Fence::default().lease);
        // This may explain a failure of the clients, but then `delivered` also misses the messages that were on their way.
        println!("the checker: {report:?}");
        outcome?;
        ensure!(report.violations.is_empty(), "{}", report.violations.join("\n"));
        // The checker demands nothing for a subscription that the history lacks.
        let judged = report.judged.get("owed messages").copied().unwrap_or(0);
        ensure!(judged == state.owed, "the checker has judged {judged} of {} messages", state.owed);
        Ok(())
    }
}

#[test]
fn the_ledger_sees_a_message_that_is_lost_or_doubled() {
    let accepts = |qos: QoS, repeated: &[u64], arrivals: &[(u64, bool)]| {
        let (ledger, session) = (Ledger::default(), SessionId::Durable(0));
        ledger.record(Event::Requested { session, filter: "topic".to_owned(), subscribe: true });
        ledger.record(Event::Confirmed { session });
        for _ in 0..2 {
            ledger.acknowledge(ledger.publish("topic", false));
        }
        for number in repeated {
            ledger.repeat(*number, qos);
        }
        let outcome = arrivals.iter().zip(1_u16..).try_for_each(|(&(number, dup), new)| {
            // A redelivery has the packet id of the first arrival.
            let first = arrivals.iter().zip(1..).find_map(|((other, _), packet)| (*other == number).then_some(packet));
            let packet = first.filter(|_| dup).unwrap_or(new);
            let message = super::load::numbered("topic", qos, number)?;
            ledger.arrive(session, number, &Publish { dup, packet_id: PacketId::new(packet), ..message }, true)
        });
        ledger.judge(outcome).is_ok()
    };
    let (one, two) = (QoS::AtLeastOnce, QoS::ExactlyOnce);
    assert!(accepts(one, &[1], &[(0, false), (0, true), (1, true), (1, false)]));
    assert!(!accepts(one, &[], &[(1, false)]));
    assert!(!accepts(one, &[], &[(1, false), (0, false)]));
    assert!(!accepts(one, &[], &[(0, false), (1, false), (2, false)]));
    assert!(!accepts(one, &[1], &[(0, false), (0, false), (1, false)]));
    assert!(!accepts(one, &[0], &[(0, false), (0, false), (0, false), (1, false)]));
    assert!(!accepts(two, &[0], &[(0, false), (0, true), (1, false)]));
}
