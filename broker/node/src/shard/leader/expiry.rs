//! The search for expired messages in the inboxes of offline sessions, and of shares without a connected member. The leader continues
//! it each second.
//!
//! The expiry of a message is in its body, which may be on disk. So only inboxes that are short of room are searched, each
//! turn has a budget, and an inbox is read again only when a message in it is due. A turn looks at the bodies in the cache first, and at the
//! others when their [load](super::loads) is complete.

use std::cell::Cell;
use std::collections::HashMap;

use covey_core::shard::{Inbox, Limits, Operation, QuotaUse, Session, SessionId, ShardState, Share, ShareId, Slot};
use covey_types::{InboxSeq, OwnerEpoch};

use super::delivery::MAX_WINDOW;
use super::loads::{Load, Loaded};
use super::memory::is_near_backlog_limit;
use super::sent::{Sent, SentMessages};
use super::shares::Shares;

/// Budget of a turn. A message costs 1; reading it from its row costs [`ROW_COST`] and 1 per KiB more.
const BUDGET: usize = 4096;
const ROW_COST: usize = 3;
/// Subscription identifiers of a slot whose decoding costs 1.
const IDENTIFIERS_PER_COST: usize = 16;
/// Shard time at which a message without expiry is due.
const NEVER: u64 = u64::MAX;

/// The search of one term.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// Progress in the inboxes that are searched, by their number and the last owner of a session.
    passes: HashMap<(SessionId, Option<OwnerEpoch>), Pass>,
    /// Inbox that was searched last. The next turn begins behind it.
    last: SessionId,
}

/// One pass through an inbox.
#[derive(Debug, Clone, Copy)]
struct Pass {
    /// Sequence number from which on messages were not looked at.
    next: InboxSeq,
    /// Shard time in milliseconds at which the first message before `next` expires.
    due: u64,
    /// Sequence number from which on no former leader has sent a QoS 2 message; `None` before the first turn.
    first_unsent: Option<InboxSeq>,
    /// Number of the oldest messages that the last turn has found expired.
    expired_at_head: usize,
}

impl Pass {
    const NEW: Self = Self { next: InboxSeq::FIRST, due: NEVER, first_unsent: None, expired_at_head: 0 };
}

/// A session or a share that receives nothing at present.
#[derive(Clone, Copy)]
enum Offline<'a> {
    Session(&'a Session),
    Share(&'a Share),
}

impl<'a> Offline<'a> {
    fn inbox(self) -> (&'a Inbox, Limits) {
        match self {
            Self::Session(session) => (&session.inbox, session.profile.limits),
            Self::Share(share) => (&share.inbox, share.limits()),
        }
    }

    fn owner(self) -> Option<OwnerEpoch> {
        match self {
            Self::Session(session) => Some(session.profile.owner),
            Self::Share(_) => None,
        }
    }

    /// Returns whether the inbox is half full, has refused a message or takes memory, disk space or a quota that `is_short`.
    fn needs_room(self, is_short: bool) -> bool {
        let (inbox, limits) = self.inbox();
        let is_half_full = inbox.len() >= limits.messages as usize / 2 || inbox.bytes() >= limits.bytes / 2;
        is_half_full || inbox.has_missed() || (is_short && !inbox.is_empty())
    }
}

/// Returns the operation that removes expired messages from the inbox of a share.
pub(super) fn drop_from_share(share: ShareId, sequences: Vec<InboxSeq>) -> Operation {
    Operation::AcknowledgeShared { share, client: Box::default(), sequences }
}

/// What a turn reads, and what is left of its budget.
struct Turn<'a> {
    state: &'a ShardState,
    loaded: &'a Loaded,
    sent: &'a SentMessages,
    now: u64,
    budget: usize,
    /// What the large messages of the present inbox have cost beyond their part of the budget.
    overdrawn: usize,
    /// Collects the bodies that are not in memory; `None` once they were loaded.
    load: Option<&'a mut Load>,
}

impl Expiry {
    /// Continues the search at shard time `now` (milliseconds). Returns the operations that remove what it has found, and the load
    /// that it needs to complete the turn. `lacks_space` tells that a volume refuses messages for the shard.
    pub(super) fn search(
        &mut self,
        state: &ShardState,
        sent: &SentMessages,
        shares: &Shares,
        now: u64,
        lacks_space: bool,
    ) -> (Vec<Operation>, Load) {
        let (mut load, loaded) = (Load::default(), Loaded::default());
        let mut turn = Turn { state, loaded: &loaded, sent, now, budget: BUDGET, overdrawn: 0, load: Some(&mut load) };
        let is_all_short = lacks_space || is_near_backlog_limit(state);
        let sessions = state.offline_sessions().map(|(id, session)| (id, Offline::Session(session)));
        let shares =
            state.shares().filter(|(id, _)| shares.is_offline(*id)).map(|(id, share)| (id, Offline::Share(share)));
        let is_short = |id| is_all_short || state.quota_use(id).is_some_and(QuotaUse::is_near);
        let mut inboxes: Vec<_> =
            sessions.chain(shares).filter(|(id, offline)| offline.needs_room(is_short(*id))).collect();
        inboxes.sort_by_key(|(id, _)| (*id <= self.last, *id));
        let former = std::mem::take(&mut self.passes);
        let mut operations = Vec::new();
        for (id, offline) in inboxes {
            let owner = offline.owner();
            let mut pass = former.get(&(id, owner)).copied().unwrap_or(Pass::NEW);
            if turn.budget > 0 {
                self.last = id;
                let decoded = Cell::new(0);
                operations.extend(turn.drop_expired(id, offline, &mut pass, &decoded));
                // Charged afterwards, or an inbox whose first slots take the whole budget would never get beyond them.
                turn.budget = turn.budget.saturating_sub(decoded.get() + std::mem::take(&mut turn.overdrawn));
            }
            self.passes.insert((id, owner), pass);
        }
        (operations, load)
    }

    /// Completes a turn with the bodies that were loaded for it, and returns the operations that remove the expired ones.
    pub(super) fn on_loaded(
        &mut self,
        loaded: &Loaded,
        state: &ShardState,
        sent: &SentMessages,
        shares: &Shares,
        now: u64,
    ) -> Vec<Operation> {
        let mut turn = Turn { state, loaded, sent, now, budget: BUDGET, overdrawn: 0, load: None };
        let search = |id: &SessionId| {
            let share = || state.share(*id).filter(|_| shares.is_offline(*id)).map(Offline::Share);
            let offline = state.session(*id).map(Offline::Session).or_else(share)?;
            // A client that has returned meanwhile has another owner epoch.
            let pass = self.passes.get_mut(&(*id, offline.owner()))?;
            turn.drop_expired(*id, offline, pass, &Cell::new(0))
        };
        loaded.inboxes.iter().filter_map(search).collect()
    }
}

impl Turn<'_> {
    /// Returns the operation that removes what [`search`](Self::search) finds; `None` if it finds nothing.
    fn drop_expired(
        &mut self,
        id: SessionId,
        offline: Offline<'_>,
        pass: &mut Pass,
        decoded: &Cell<usize>,
    ) -> Option<Operation> {
        let sequences = self.search(id, offline, pass, decoded);
        (!sequences.is_empty()).then(|| match offline {
            Offline::Session(session) => {
                Operation::DropExpired { session: id, owner: session.profile.owner, sequences }
            }
            Offline::Share(_) => drop_from_share(id, sequences),
        })
    }

    /// Returns expired messages of one inbox, oldest first. Adds the cost of the slots that it has decoded to `decoded`.
    fn search(&mut self, id: SessionId, offline: Offline<'_>, pass: &mut Pass, decoded: &Cell<usize>) -> Vec<InboxSeq> {
        let ((inbox, _), sent, now) = (offline.inbox(), self.sent, self.now);
        let sent = |sequence: InboxSeq, slot: &Slot| match offline {
            Offline::Session(session) => sent.before(id, session, sequence, slot),
            // No member gets an expired message, also if another one has had it.
            Offline::Share(_) => Sent::No,
        };
        let count = |(_, slot): &(InboxSeq, Slot)| {
            decoded.update(|cost| cost + 1 + slot.identifiers.len() / IDENTIFIERS_PER_COST);
        };
        let slots = |from| inbox.from(from).inspect(count);
        // A former leader has sent no more QoS 2 messages than a window holds.
        let oldest = slots(InboxSeq::FIRST).take(BUDGET);
        let mut held = oldest.filter(|(sequence, slot)| sent(*sequence, slot).may_hold_packet_id(slot));
        let first_unsent = *pass.first_unsent.get_or_insert_with(|| {
            held.nth(usize::from(MAX_WINDOW)).map_or_else(|| inbox.next(), |(sequence, _)| sequence)
        });
        // A delivery that has begun is completed ([MQTT-4.3.3-7]).
        let unsent = |from| {
            slots(from).filter(|(sequence, slot)| {
                let sent = sent(*sequence, slot);
                !slot.received && sent != Sent::Yes && (*sequence >= first_unsent || !sent.may_hold_packet_id(slot))
            })
        };
        let mut expired = Vec::new();
        if pass.due <= now {
            // The oldest messages usually expire first. They do not wait for the end of a long pass.
            let mut oldest = unsent(InboxSeq::FIRST).take_while(|(sequence, _)| *sequence < pass.next).peekable();
            while let Some((sequence, _)) = oldest.next_if(|(_, slot)| self.due(slot).is_some_and(|due| due <= now)) {
                expired.push(sequence);
            }
            if oldest.peek().is_some_and(|(_, slot)| self.state.cached_body(slot.body).is_none()) {
                // The other half is left for the pass.
                self.request(id, oldest.take(1 + 2 * pass.expired_at_head), self.budget / 2);
            }
            pass.expired_at_head = expired.len();
        }
        for (sequence, slot) in unsent(pass.next) {
            let Some(due) = self.due(&slot) else {
                self.request(id, unsent(sequence), self.budget);
                return expired;
            };
            pass.next = sequence.next();
            if due <= now {
                expired.push(sequence);
            } else {
                pass.due = pass.due.min(due);
            }
        }
        // The messages that were passed over stay sent for as long as the session is offline.
        pass.next = inbox.next();
        if pass.due <= now {
            *pass = Pass::NEW;
        }
        expired
    }

    /// Returns the shard time at which a message expires; `None` if the budget is used up or its body is not in memory.
    fn due(&mut self, slot: &Slot) -> Option<u64> {
        let body = self.loaded.body(slot.body, self.state).ok()?;
        self.budget = self.budget.checked_sub(1)?;
        Some(body.expires_at().unwrap_or(NEVER))
    }

    /// Adds the next messages of an inbox to the load, for this part of the budget.
    fn request(&mut self, id: SessionId, mut slots: impl Iterator<Item = (InboxSeq, Slot)>, part: usize) {
        let Some(load) = self.load.as_mut().filter(|_| part > 0) else { return };
        if load.inboxes.last() != Some(&id) {
            load.inboxes.push(id);
        }
        let rest = self.budget - part;
        while self.budget > rest
            && let Some((_, slot)) = slots.next()
        {
            let row_cost = if load.add(&slot, self.state) { ROW_COST + slot.size as usize / 1024 } else { 0 };
            // A large message must not take the part of the next request of its inbox, which would never get its turn.
            let charged = (1 + row_cost).min(self.budget - rest);
            self.budget -= charged;
            self.overdrawn += 1 + row_cost - charged;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use covey_codec::QoS;
    use covey_core::shard::{
        Body, Claim, End, Enqueue, Entry, Limits, Options, Publication, QueueLimits, SenderSeq, Subscription,
        WantRetained,
    };
    use covey_types::{ConnectionId, NodeEpoch, NodeId};

    use super::*;

    #[derive(Default)]
    struct Disk {
        rows: BTreeMap<Vec<u8>, Vec<u8>>,
        reads: Cell<usize>,
        bytes_read: Cell<usize>,
    }

    impl Disk {
        /// Does one turn with its load, and returns the operations.
        fn search(&self, expiry: &mut Expiry, state: &ShardState, sent: &SentMessages, now: u64) -> Vec<Operation> {
            let shares = Shares::default();
            let (mut operations, load) = expiry.search(state, sent, &shares, now, false);
            let loaded = load.read(|id| {
                self.reads.set(self.reads.get() + 1);
                let row = self.rows.get(&*ShardState::body_key(id))?;
                self.bytes_read.update(|bytes| bytes + row.len());
                Some(Body::decode(row).unwrap())
            });
            operations.extend(expiry.on_loaded(&loaded, state, sent, &shares, now));
            operations
        }
    }

    fn enqueue(number: u64, qos: QoS, expiry: Option<u32>, bytes: usize) -> Operation {
        let (publisher, retained_index, once) = Default::default();
        let body = Bytes::from(vec![0; bytes]);
        let publication =
            Publication { topic: "a".into(), qos, retain: false, publisher, expiry, retained_index, once, body };
        let sender = SenderSeq { node: NodeId::new(1), epoch: NodeEpoch::FIRST, number, floor: number };
        Operation::Enqueue(Enqueue { sender, publication })
    }

    /// Returns the operations that open the `number`th session of a shard, whose inbox takes this many messages.
    fn subscribed(name: &str, qos: QoS, messages: u32, number: u64) -> [Operation; 2] {
        let (node, epoch, owner) = (NodeId::new(1), NodeEpoch::FIRST, OwnerEpoch::new(number));
        let limits = Limits { messages, bytes: 1 << 30, subscriptions: 1 };
        let (client, principal, connection) = (name.into(), "p".into(), ConnectionId::new(number));
        let claim =
            Claim { client, principal, node, epoch, connection, clean_start: false, expiry: 600, will: None, limits };
        let options = Options { qos, no_local: false, retain_as_published: false, identifier: None };
        let subscriptions = vec![Subscription { filter: "a".into(), options, retained: WantRetained::Never }];
        [Operation::Claim(claim), Operation::Subscribe { client: name.into(), owner, subscriptions }]
    }

    fn end(name: &str, number: u64) -> Operation {
        Operation::End(End { client: name.into(), owner: OwnerEpoch::new(number), expiry: None, drop_will: true })
    }

    /// Returns a shard after a restart, with an offline session whose inbox is full of messages with these expiries.
    fn full(qos: QoS, expiries: &[Option<u32>]) -> (ShardState, Disk) {
        offline(qos, expiries.len().try_into().unwrap(), expiries)
    }

    /// The same with an inbox that takes this many messages.
    fn offline(qos: QoS, messages: u32, expiries: &[Option<u32>]) -> (ShardState, Disk) {
        let mut operations = subscribed("c", qos, messages, 1).to_vec();
        operations.extend((1..).zip(expiries).map(|(number, expiry)| enqueue(number, qos, *expiry, 0)));
        operations.push(end("c", 1));
        let mut disk = Disk::default();
        ShardState::default().apply(Entry { time: 0, operations }, &mut disk.rows);
        (ShardState::restore(disk.rows.clone()).unwrap(), disk)
    }

    #[test]
    fn expired_messages_are_found_anywhere_in_an_inbox_never_early_and_within_a_budget() {
        let (mut state, mut disk) = full(QoS::AtLeastOnce, &[Some(10), None, Some(20), None].repeat(750));
        let (mut expiry, sent) = (Expiry::default(), SentMessages::new(&state));
        for (time, left) in [(9999, 3000), (10_000, 2250), (20_000, 1500)] {
            for turn in 0..6 {
                let operations = disk.search(&mut expiry, &state, &sent, time);
                assert!(disk.reads.take() <= if turn < 5 { 1024 } else { 0 }, "{time}, {turn}");
                state.apply(Entry { time, operations }, &mut disk.rows);
            }
            assert_eq!(state.session(1).unwrap().inbox.len(), left, "{time}");
        }
    }

    #[test]
    fn a_large_message_at_the_head_of_an_inbox_does_not_stop_the_search() {
        let (mut state, mut disk) = offline(QoS::AtLeastOnce, 4, &[]);
        let (mut expiry, sent) = (Expiry::default(), SentMessages::new(&state));
        let messages = [(0, None, 5 << 20), (0, Some(10), 0), (10_000, None, 0)];
        for (number, (time, interval, bytes)) in (1..).zip(messages) {
            let mut operations = vec![enqueue(number, QoS::AtLeastOnce, interval, bytes)];
            for _ in 0..10 {
                state.apply(Entry { time, operations }, &mut disk.rows);
                operations = disk.search(&mut expiry, &state, &sent, time);
            }
        }
        assert_eq!(state.session(1).unwrap().inbox.len(), 2);
    }

    #[test]
    fn a_turn_does_not_load_the_large_messages_of_many_inboxes() {
        let (mut state, mut disk) = (ShardState::default(), Disk::default());
        let clients: Vec<_> = (0..8).map(|number| number.to_string()).collect();
        let mut operations = Vec::new();
        for (client, number) in clients.iter().zip(1..) {
            // The inboxes before it are full, so each has a large message of its own.
            operations.extend(subscribed(client, QoS::AtLeastOnce, 2, number));
            operations.push(enqueue(2 * number - 1, QoS::AtLeastOnce, None, 5 << 20));
            operations.extend([enqueue(2 * number, QoS::AtLeastOnce, Some(10), 0), end(client, number)]);
        }
        state.apply(Entry { time: 0, operations }, &mut disk.rows);
        let mut state = ShardState::restore(disk.rows.clone()).unwrap();
        let (mut expiry, sent) = (Expiry::default(), SentMessages::new(&state));
        for time in [[0; 20], [10_000; 20]].concat() {
            let operations = disk.search(&mut expiry, &state, &sent, time);
            assert!(disk.bytes_read.take() < 6 << 20, "{time}");
            state.apply(Entry { time, operations }, &mut disk.rows);
        }
        assert!(state.offline_sessions().map(|(_, session)| session.inbox.len()).eq([1; 8]));
    }

    #[test]
    fn a_short_inbox_is_searched_only_while_the_queues_are_near_their_memory_limit() {
        let (mut state, mut disk) = offline(QoS::AtLeastOnce, 100, &[Some(1); 2]);
        let (sent, bytes) = (SentMessages::new(&state), state.index_bytes());
        for (backlogs, found) in [(2 * bytes, 0), (bytes + bytes / 20, 1), (0, 1)] {
            let operations = vec![Operation::LimitQueues(QueueLimits { backlogs, all: 4 * bytes })];
            state.apply(Entry { time: 1000, operations }, &mut disk.rows);
            assert_eq!(disk.search(&mut Expiry::default(), &state, &sent, 1000).len(), found, "{backlogs}");
        }
    }

    #[test]
    fn messages_that_were_sent_cost_their_decoding_once() {
        let (state, _) = full(QoS::AtLeastOnce, &[Some(1); 100]);
        let mut sent = SentMessages::new(&state);
        sent.note(1, InboxSeq::new(100), &state);
        let (mut turn, mut pass) = (
            Turn {
                state: &state,
                loaded: &Loaded::default(),
                sent: &sent,
                now: 1000,
                budget: BUDGET,
                overdrawn: 0,
                load: None,
            },
            Pass::NEW,
        );
        let costs = [(); 2].map(|()| {
            let decoded = Cell::new(0);
            assert_eq!(turn.search(1, Offline::Session(state.session(1).unwrap()), &mut pass, &decoded), []);
            decoded.get()
        });
        assert_eq!(costs, [200, 0]);
    }

    #[test]
    fn an_expired_message_that_was_sent_keeps_its_place() {
        let (state, disk) = full(QoS::AtLeastOnce, &[Some(1); 2]);
        let mut sent = SentMessages::new(&state);
        sent.note(1, InboxSeq::new(1), &state);
        let expected =
            Operation::DropExpired { session: 1, owner: OwnerEpoch::FIRST, sequences: vec![InboxSeq::new(1)] };
        assert_eq!(disk.search(&mut Expiry::default(), &state, &sent, 1000), [expected]);
        let (state, disk) = full(QoS::ExactlyOnce, &[Some(1); 129]);
        let of_new_leader = SentMessages::new(&state);
        let expected =
            Operation::DropExpired { session: 1, owner: OwnerEpoch::FIRST, sequences: vec![InboxSeq::new(128)] };
        assert_eq!(disk.search(&mut Expiry::default(), &state, &of_new_leader, 1000), [expected]);
    }
}
