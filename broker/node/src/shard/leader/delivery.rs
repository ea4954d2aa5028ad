//! Deliveries from the leader of a shard to the holders of its sessions: from the head of the inbox, within a window,
//! continued by acknowledgements. Nothing here is committed; a new leader sends the same messages under the same
//! sequence numbers.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use covey_core::shard::{Body, SessionId, ShardState, Slot};
use covey_raft::RowReader;
use covey_types::{InboxSeq, OwnerEpoch};

use super::sent::{Sent, SentMessages};
use crate::session::PACKET_IDS;
use crate::shard::link::LinkId;
use crate::shard::wire::{FromShard, HeldSession, Item};

/// Most unacknowledged deliveries of one session.
pub(super) const MAX_WINDOW: u16 = 128;
/// Bytes of unacknowledged deliveries of one session from which on nothing more is sent.
const MAX_UNACKNOWLEDGED_BYTES: usize = 1 << 20;

/// A session whose holder receives deliveries over a link.
#[derive(Debug)]
struct Outgoing {
    /// Link of the holder's node.
    link: LinkId,
    /// Client id.
    client: Box<str>,
    /// Owner epoch of the holder.
    owner: OwnerEpoch,
    /// Most unacknowledged deliveries, 1 to [`MAX_WINDOW`]; 0 once the connection has ended.
    window: usize,
    /// Sequence number from which the next delivery is taken.
    next: InboxSeq,
    /// Bytes of each unacknowledged delivery, by sequence number.
    unacknowledged: BTreeMap<InboxSeq, usize>,
    /// Sum of the bytes in `unacknowledged`.
    bytes: usize,
    /// QoS 2 messages that were delivered as if a former leader had sent them. It cannot have sent more than [`MAX_WINDOW`].
    inherited: u16,
}

/// Deliveries of all sessions in one term.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// Sessions with an attached holder.
    sessions: HashMap<SessionId, Outgoing>,
    /// What was sent to the sessions, over all their connections.
    sent: SentMessages,
    /// Sequence numbers to be committed as acknowledged or expired, by client id and owner epoch.
    acknowledged: HashMap<(Box<str>, OwnerEpoch), Vec<InboxSeq>>,
    /// Shard time in milliseconds, for message expiry.
    now: u64,
    /// Messages that were found expired since [`take_expired`](Self::take_expired).
    expired: u64,
}

/// A frame for a link.
pub(super) type Output = (LinkId, FromShard);

/// Reads rows of the shard.
pub(super) trait ReadRow {
    /// Returns the value of a key; `None` if it cannot be read at present.
    fn row(&self, key: &[u8]) -> Option<Bytes>;
}

impl ReadRow for RowReader {
    fn row(&self, key: &[u8]) -> Option<Bytes> {
        self.get(key).ok().flatten()
    }
}

impl Deliveries {
    /// Begins a term.
    pub(super) fn new(state: &ShardState) -> Self {
        Self { sent: SentMessages::new(state), ..Self::default() }
    }

    /// Returns what was sent in this term.
    pub(super) fn sent(&self) -> &SentMessages {
        &self.sent
    }

    /// Sets shard time, in milliseconds.
    pub(super) fn advance(&mut self, now: u64) {
        self.now = now;
    }

    /// Starts deliveries to a holder. The returned frames are its first deliveries, or `Lost` if it no longer holds
    /// the session.
    pub(super) fn open(
        &mut self,
        link: LinkId,
        held: HeldSession,
        state: &ShardState,
        rows: &impl ReadRow,
    ) -> Vec<Output> {
        let Some((id, session)) = state.session_of(&held.client) else {
            return vec![(link, FromShard::Lost { client: held.client, owner: held.owner })];
        };
        if session.profile.owner != held.owner || session.profile.holder.is_none() {
            return vec![(link, FromShard::Lost { client: held.client, owner: held.owner })];
        }
        let known = self.sessions.get(&id).is_some_and(|known| known.link == link && known.owner == held.owner);
        if !known {
            self.sessions.insert(
                id,
                Outgoing {
                    link,
                    client: held.client,
                    owner: held.owner,
                    window: usize::from(held.window.clamp(1, MAX_WINDOW)),
                    next: session.inbox.head(),
                    unacknowledged: BTreeMap::new(),
                    bytes: 0,
                    inherited: 0,
                },
            );
        }
        self.pump(id, state, rows)
    }

    /// Stops deliveries to this owner and to older ones. Their acknowledgements that are not committed are dropped.
    pub(super) fn close(&mut self, id: SessionId, client: &str, owner: OwnerEpoch) {
        if self.sessions.get(&id).is_some_and(|outgoing| outgoing.owner <= owner) {
            self.sessions.remove(&id);
        }
        self.acknowledged.remove(&(client.into(), owner));
    }

    /// Sends nothing more to an owner whose connection has ended, before that is committed: it would count as sent.
    pub(super) fn stop(&mut self, client: &str, owner: OwnerEpoch, state: &ShardState) {
        let outgoing = state.session_of(client).and_then(|(id, _)| self.sessions.get_mut(&id));
        if let Some(outgoing) = outgoing.filter(|outgoing| outgoing.owner == owner) {
            outgoing.window = 0;
        }
    }

    /// Stops all deliveries over a link that has ended.
    pub(super) fn drop_link(&mut self, link: LinkId) {
        self.sessions.retain(|_, outgoing| outgoing.link != link);
    }

    /// Takes in acknowledgements and returns the deliveries for which there is room now.
    pub(super) fn acknowledge(
        &mut self,
        client: Box<str>,
        owner: OwnerEpoch,
        sequences: Vec<InboxSeq>,
        state: &ShardState,
        rows: &impl ReadRow,
    ) -> Vec<Output> {
        let id = state.session_of(&client).map(|(id, _)| id);
        if let Some(outgoing) = id.and_then(|id| self.sessions.get_mut(&id)).filter(|known| known.owner == owner) {
            for sequence in &sequences {
                outgoing.bytes -= outgoing.unacknowledged.remove(sequence).unwrap_or_default();
            }
        }
        self.acknowledged.entry((client, owner)).or_default().extend(sequences);
        id.map(|id| self.pump(id, state, rows)).unwrap_or_default()
    }

    /// Returns whether acknowledgements wait to be committed.
    pub(super) fn has_acknowledged(&self) -> bool {
        !self.acknowledged.is_empty()
    }

    /// Takes the acknowledgements to commit: client id, owner epoch, and inclusive ranges of sequence numbers.
    pub(super) fn take_acknowledged(
        &mut self,
    ) -> impl Iterator<Item = (Box<str>, OwnerEpoch, Vec<(InboxSeq, InboxSeq)>)> + use<> {
        std::mem::take(&mut self.acknowledged).into_iter().map(|((client, owner), mut sequences)| {
            sequences.sort_unstable();
            (client, owner, ranges(&sequences))
        })
    }

    /// Returns the number of messages that have expired since the last call.
    pub(super) fn take_expired(&mut self) -> u64 {
        std::mem::take(&mut self.expired)
    }

    /// Returns the link and the owner epoch to which deliveries of the session go; `None` if no holder is attached.
    pub(super) fn link_of(&self, id: SessionId) -> Option<(LinkId, OwnerEpoch)> {
        self.sessions.get(&id).map(|outgoing| (outgoing.link, outgoing.owner))
    }

    /// Returns the deliveries that the window allows now.
    pub(super) fn pump(&mut self, id: SessionId, state: &ShardState, rows: &impl ReadRow) -> Vec<Output> {
        let (Some(outgoing), Some(session)) = (self.sessions.get_mut(&id), state.session(id)) else {
            return Vec::new();
        };
        if session.profile.owner != outgoing.owner {
            return Vec::new();
        }
        let mut items = Vec::new();
        let mut expired = Vec::new();
        for (sequence, slot) in session.inbox.from(outgoing.next) {
            let oldest = outgoing.unacknowledged.first_key_value().map_or(sequence, |(oldest, _)| *oldest);
            // Packet ids repeat after `PACKET_IDS` sequence numbers: the id of an unacknowledged delivery must not be used
            // again.
            if outgoing.unacknowledged.len() >= outgoing.window
                || outgoing.bytes >= MAX_UNACKNOWLEDGED_BYTES
                || sequence.since(oldest) >= PACKET_IDS
            {
                break;
            }
            outgoing.next = sequence.next();
            let sent = self.sent.before(id, session, sequence, slot);
            let is_inherited = sent.may_hold_packet_id(slot) && outgoing.inherited < MAX_WINDOW;
            match item(sequence, slot, if is_inherited { Sent::Yes } else { sent }, self.now, state, rows) {
                Ok(Some(item)) => {
                    outgoing.inherited += u16::from(is_inherited);
                    let size = item.body.as_ref().map_or(0, Bytes::len);
                    outgoing.unacknowledged.insert(sequence, size);
                    outgoing.bytes += size;
                    items.push(item);
                }
                // The message expired.
                Ok(None) => expired.push(sequence),
                // The body's row may not be readable yet; the effects of its entry call this again.
                Err(()) => {
                    outgoing.next = sequence;
                    break;
                }
            }
        }
        self.expired += expired.len() as u64;
        if !expired.is_empty() {
            self.acknowledged.entry((outgoing.client.clone(), outgoing.owner)).or_default().extend(expired);
        }
        if items.is_empty() {
            return Vec::new();
        }
        self.sent.note(id, outgoing.next, state);
        let deliver = FromShard::Deliver { client: outgoing.client.clone(), owner: outgoing.owner, items };
        vec![(outgoing.link, deliver)]
    }
}

/// Returns the delivery for a slot; `None` if the message has expired, an error if its body cannot be read at present.
/// What was sent before is sent again also if it has expired since ([MQTT-4.3.3-7]).
pub(super) fn item(
    sequence: InboxSeq,
    slot: &Slot,
    sent: Sent,
    now: u64,
    state: &ShardState,
    rows: &impl ReadRow,
) -> Result<Option<Item>, ()> {
    let mut item = Item {
        sequence,
        qos: slot.qos,
        dup: sent != Sent::No,
        retain: slot.retain,
        identifiers: slot.identifiers.clone(),
        expiry: None,
        body: None,
    };
    if slot.received {
        return Ok(Some(item));
    }
    let stored;
    let body = if let Some(body) = state.cached_body(slot.body) {
        body
    } else {
        let row = rows.row(&ShardState::body_key(slot.body)).ok_or(())?;
        stored = Body::decode(&row).map_err(|_| ())?;
        &stored
    };
    item.expiry = match body.remaining(now) {
        Ok(expiry) => expiry,
        Err(_) if sent == Sent::Yes => Some(0),
        Err(_) => return Ok(None),
    };
    item.body = Some(body.data.clone());
    Ok(Some(item))
}

/// Merges sorted numbers into inclusive ranges.
fn ranges(sorted: &[InboxSeq]) -> Vec<(InboxSeq, InboxSeq)> {
    let mut ranges: Vec<(InboxSeq, InboxSeq)> = Vec::new();
    for number in sorted {
        match ranges.last_mut() {
            Some((_, high)) if *number <= high.next() => *high = *number,
            _ => ranges.push((*number, *number)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use covey_codec::QoS;
    use covey_core::shard::{
        Claim, Enqueue, Entry, Limits, Operation, Options, Outcome, Publication, SenderSeq, Subscription, WantRetained,
    };
    use covey_types::{ConnectionId, NodeEpoch, NodeId};

    use super::*;

    /// All messages are in memory.
    struct NoRows;

    impl ReadRow for NoRows {
        fn row(&self, _key: &[u8]) -> Option<Bytes> {
            None
        }
    }

    /// A shard with one session, and the deliveries of its leader.
    struct World {
        state: ShardState,
        deliveries: Deliveries,
        owner: OwnerEpoch,
        connections: u64,
        published: u64,
        /// QoS of the messages that are published.
        qos: QoS,
    }

    impl World {
        /// Returns a session that is subscribed and connected with this window.
        fn new(window: u16) -> Self {
            let state = ShardState::default();
            let deliveries = Deliveries::new(&state);
            let mut world = Self {
                state,
                deliveries,
                owner: OwnerEpoch::FIRST,
                connections: 0,
                published: 0,
                qos: QoS::AtLeastOnce,
            };
            assert_eq!(world.connect(window), []);
            let options =
                Options { qos: QoS::ExactlyOnce, no_local: false, retain_as_published: false, identifier: None };
            let subscriptions = vec![Subscription { filter: "a".into(), options, retained: WantRetained::Never }];
            let owner = world.owner;
            world.apply(Operation::Subscribe { client: "c".into(), owner, subscriptions });
            world
        }

        fn apply(&mut self, operation: Operation) -> Outcome {
            let mut rows = BTreeMap::new();
            self.state.apply(Entry { time: 0, operations: vec![operation] }, &mut rows).remove(0)
        }

        /// Connects the client again and returns what it is sent at once.
        fn connect(&mut self, window: u16) -> Vec<Item> {
            self.connections += 1;
            let claim = Claim {
                client: "c".into(),
                principal: "p".into(),
                node: NodeId::new(1),
                epoch: NodeEpoch::FIRST,
                connection: ConnectionId::new(self.connections),
                clean_start: false,
                expiry: 60,
                will: None,
                limits: Limits { messages: 100_000, bytes: 1 << 30, subscriptions: 1 },
            };
            let Outcome::Claimed(claimed) = self.apply(Operation::Claim(claim)) else { panic!("it is not claimed") };
            self.owner = claimed.owner;
            let held = HeldSession { client: "c".into(), owner: self.owner, window };
            items(self.deliveries.open(1, held, &self.state, &NoRows))
        }

        /// Publishes messages and returns what is sent.
        fn publish(&mut self, count: u64, expiry: Option<u32>) -> Vec<Item> {
            for _ in 0..count {
                self.published += 1;
                let (node, number) = (NodeId::new(2), self.published);
                let sender = SenderSeq { node, epoch: NodeEpoch::FIRST, number, floor: number };
                let publication = Publication {
                    topic: "a".into(),
                    qos: self.qos,
                    retain: false,
                    publisher: None,
                    expiry,
                    retained_index: None,
                    once: None,
                    body: Bytes::from_static(b"body"),
                };
                self.apply(Operation::Enqueue(Enqueue { sender, publication }));
            }
            let (id, _) = self.state.session_of("c").unwrap();
            items(self.deliveries.pump(id, &self.state, &NoRows))
        }

        /// Acknowledges messages and returns what is sent then.
        fn acknowledge(&mut self, sent: &[Item]) -> Vec<Item> {
            let sequences = sent.iter().map(|item| item.sequence).collect();
            items(self.deliveries.acknowledge("c".into(), self.owner, sequences, &self.state, &NoRows))
        }
    }

    fn items(output: Vec<Output>) -> Vec<Item> {
        let of_frame = |frame| match frame {
            FromShard::Deliver { items, .. } => items,
            other => panic!("{other:?}"),
        };
        output.into_iter().flat_map(|(_, frame)| of_frame(frame)).collect()
    }

    /// Returns sequence number and DUP flag of each message.
    fn flags(sent: &[Item]) -> Vec<(u64, bool)> {
        sent.iter().map(|item| (item.sequence.get(), item.dup)).collect()
    }

    #[test]
    fn dup_is_set_on_what_an_earlier_connection_was_sent_4_3_2_2() {
        let mut world = World::new(2);
        assert_eq!(flags(&world.publish(4, None)), [(0, false), (1, false)]);
        assert_eq!(flags(&world.connect(3)), [(0, true), (1, true), (2, false)]);
        assert_eq!(flags(&world.connect(9)), [(0, true), (1, true), (2, true), (3, false)]);
        // A new leader does not know which of the older messages were sent.
        world.deliveries = Deliveries::new(&world.state);
        assert_eq!(world.publish(1, None), []);
        assert_eq!(flags(&world.connect(9)), [(0, true), (1, true), (2, true), (3, true), (4, false)]);
        world.deliveries.stop("c", world.owner, &world.state);
        assert_eq!(world.publish(1, None), []);
        assert_eq!(flags(&world.connect(9))[4..], [(4, true), (5, false)]);
    }

    #[test]
    fn what_was_sent_is_sent_again_also_if_it_has_expired_4_4_0_1() {
        let mut world = World::new(1);
        let first = world.publish(2, Some(10));
        assert_eq!((first.len(), first[0].expiry), (1, Some(10)));
        world.deliveries.advance(11_000);
        assert_eq!(world.connect(9), [Item { dup: true, expiry: Some(0), ..first[0].clone() }]);
        assert_eq!(world.deliveries.take_expired(), 1, "the other one was not sent");
        world.deliveries = Deliveries::new(&world.state);
        world.deliveries.advance(11_000);
        assert_eq!(world.connect(9), [], "a new leader does not know that it was sent");
    }

    #[test]
    fn a_new_leader_completes_the_expired_qos_2_deliveries_that_may_have_begun_4_3_3_7() {
        let mut world = World { qos: QoS::ExactlyOnce, ..World::new(MAX_WINDOW) };
        let begun = world.publish(200, Some(10));
        world.deliveries = Deliveries::new(&world.state);
        world.deliveries.advance(11_000);
        let again: Vec<_> = begun.into_iter().map(|item| Item { dup: true, expiry: Some(0), ..item }).collect();
        assert_eq!(world.connect(MAX_WINDOW), again);
        assert_eq!(world.acknowledge(&again), []);
        assert_eq!(world.deliveries.take_expired(), 72, "these were behind the window");
    }

    #[test]
    fn a_packet_id_of_a_durable_session_is_not_used_again_before_it_is_acknowledged_2_2_1_4() {
        let mut world = World::new(100);
        let kept = world.publish(1, None);
        let mut last = 0;
        while last + 1 < PACKET_IDS {
            let sent = world.publish(99, None);
            last = sent.last().unwrap().sequence.get();
            assert_eq!(world.acknowledge(&sent), []);
        }
        assert_eq!(last + 1, PACKET_IDS, "the next one has the packet id of the first");
        assert_eq!(world.publish(1, None), []);
        assert_eq!(world.acknowledge(&kept)[0].sequence.get(), PACKET_IDS);
    }

    #[test]
    fn only_the_deliveries_to_the_owner_that_has_lost_its_session_end() {
        let mut world = World::new(9);
        world.publish(1, None);
        let (id, former) = (world.state.session_of("c").unwrap().0, world.owner);
        world.connect(9);
        world.deliveries.close(id, "c", former);
        assert!(world.deliveries.link_of(id).is_some(), "a later connection has it");
        world.deliveries.close(id, "c", world.owner);
        assert!(world.deliveries.link_of(id).is_none());
    }

    #[test]
    fn numbers_become_ranges() {
        let merged = ranges(&[1, 2, 2, 3, 7, 9, 10].map(InboxSeq::new));
        let merged: Vec<_> = merged.iter().map(|(low, high)| (low.get(), high.get())).collect();
        assert_eq!(merged, [(1, 3), (7, 7), (9, 10)]);
        assert_eq!(ranges(&[]), []);
    }
}
