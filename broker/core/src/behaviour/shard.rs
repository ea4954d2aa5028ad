//! The log of a shard. The generator reads the state, because operations with guessed numbers would all be stale.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use covey_codec::QoS;
use covey_types::{ConnectionId, InboxSeq, NodeEpoch, NodeId, OwnerEpoch};

use super::{Random, Replica, Trace};
use crate::shard::{
    Claim, End, Enqueue, Entry, Inbox, Join, Limits, Operation, Options, Publication, QueueLimits, SenderSeq, Session,
    ShardState, Subscription, WantRetained, Will,
};

const WEEK: u64 = 168 * 3600 * 1000;

struct Log {
    random: Random,
    state: ShardState,
    trace: Trace,
    /// Number of the claims so far.
    claims: Cell<u64>,
    /// Number of the last message of each sender.
    numbers: RefCell<BTreeMap<(NodeId, NodeEpoch), u64>>,
}

pub(super) fn checksum(level: u32, replica: Replica) -> u64 {
    let ((state, claims, numbers), trace) = (Default::default(), Trace::of(replica));
    let mut log = Log { random: Random(u64::from(level).into()), state, trace, claims, numbers };
    // The upgrade meets sessions that the rules of level 0 have stored.
    log.random_entries(300);
    log.apply(vec![Operation::Upgrade { level }]);
    log.random_entries(5000);
    log.large_session();
    log.many_sessions();
    if level >= crate::shard::SWEPT_MEMBERS {
        log.many_members();
    }
    if level >= crate::shard::CHARGED_SHARES {
        log.many_identifiers();
    }
    if level >= crate::shard::BOUNDED_OVERLAP {
        log.overlapping_filters();
    }
    if level >= crate::shard::COMMON_NOTES {
        log.retained_behind_common_notes();
    }
    log.trace.checksum
}

impl Log {
    fn apply(&mut self, operations: Vec<Operation>) {
        // Coarse steps hit the very millisecond at which something is due. Some steps go back.
        let step =
            if self.random.one_in(500) { WEEK - 250 * self.random.below(40) } else { 250 * self.random.below(4) };
        let entry = Entry { time: (self.state.time() + step).saturating_sub(250), operations };
        let outcomes = self.state.apply(entry, &mut self.trace);
        self.trace.end_entry(&outcomes);
        self.trace.restart(&mut self.state, ShardState::restore);
    }

    fn random_entries(&mut self, count: u32) {
        for _ in 0..count {
            let session =
                self.random.any(self.state.sessions().filter(|(_, session)| session.profile.holder.is_some()));
            let operations = match session.map(|(_, session)| &session.profile) {
                Some(profile) if self.random.one_in(150) => {
                    let begin =
                        |packet| Operation::BeginQos2 { client: profile.client.clone(), owner: profile.owner, packet };
                    (0..self.random.pick([70, 200])).map(begin).collect()
                }
                _ => self.random.several(3, || self.operation()),
            };
            self.apply(operations);
        }
    }

    fn operation(&self) -> Operation {
        let random = &self.random;
        let client = format!("c{}", random.below(6));
        let of_session = || self.of_session(&client).unwrap_or_else(|| Operation::Claim(self.claim(&client)));
        if self.state.format_level() >= crate::shard::USER_QUOTAS && random.one_in(10) {
            return self.of_users(client.into());
        }
        match random.below(200) {
            0..8 => Operation::Claim(self.claim(&client)),
            8..100 => of_session(),
            100..165 => self.enqueue(self.publication()),
            165..183 => self.of_share(client.into()),
            183..187 => Operation::Refuse(random.once()),
            187..191 => Operation::WillDone { will: random.any(self.state.wills()).map_or(1, |(will, _)| will) },
            191..193 => {
                // A filter of three bytes fits exactly into the first limit.
                let exact = self.state.subscription_bytes() + 917;
                Operation::LimitSubscriptions { bytes: random.pick([exact, 4000 + random.below(36_000)]) }
            }
            193..195 => Operation::LimitQueues(QueueLimits {
                backlogs: random.pick([self.state.index_bytes(), 64 * random.below(100)]),
                all: 64 * random.below(300),
            }),
            195 | 199 => {
                let (node, epoch) = self.node();
                Operation::NodeDown { node, epoch: NodeEpoch::new(epoch.get() - random.pick([0, 1, 1])) }
            }
            196 => Operation::ForgetKeys { keep_bytes: 2000 + random.below(20_000) },
            197 if random.one_in(5) => Operation::Recover,
            198 if random.one_in(5) => Operation::Upgrade { level: 0 },
            _ => Operation::Sweep,
        }
    }

    fn of_users(&self, client: Box<str>) -> Operation {
        let random = &self.random;
        if let Operation::Join(join) = self.of_share(client) {
            return Operation::JoinAs(join, random.pick(["user", "other"]).into());
        }
        let used = self.state.quota_uses().map(|(_, used)| used.used).max();
        Operation::LimitUsers { queued_bytes: random.pick([None, used, Some(random.below(20_000))]) }
    }

    /// Returns an operation that suits the session; `None` if the client is to connect.
    fn of_session(&self, client: &str) -> Option<Operation> {
        let (random, (id, session)) = (&self.random, self.state.session_of(client)?);
        let Session { profile, inbox, .. } = session;
        let (client, owner) = (client.into(), if random.one_in(20) { OwnerEpoch::FIRST } else { profile.owner });
        let packet = random.pick([1, 2, 3, 300]);
        Some(match random.below(if profile.holder.is_some() { 40 } else { 7 }) {
            0 => Operation::Expire { client, owner },
            1 => Operation::WillDue { client, owner },
            2 => Operation::DropExpired { session: id, owner, sequences: vec![self.sequence(inbox)] },
            3 => Operation::HasSubscription { client, filter: self.filter() },
            4 if random.one_in(3) => Operation::Withdraw { client, holder: profile.holder? },
            4..7 if profile.holder.is_none() => return None,
            5 => {
                let expiry = random.pick([None, None, Some(0), Some(2)]);
                Operation::End(End { client, owner, expiry, drop_will: random.one_in(2) })
            }
            6 => {
                let holder = profile.holder?;
                let (node, epoch, connection) = (holder.node, holder.epoch, holder.connection);
                Operation::Claim(Claim { node, epoch, connection, ..self.claim(&client) })
            }
            7..9 => Operation::Unsubscribe { client, owner, filters: random.several(2, || self.filter()) },
            9..13 => {
                let ranges = random.several(2, || (self.sequence(inbox), self.sequence(inbox)));
                Operation::Acknowledge { client, owner, ranges }
            }
            13..16 => Operation::Pubrec { client, owner, sequence: self.sequence(inbox) },
            16..19 => Operation::BeginQos2 { client, owner, packet },
            19..21 => Operation::Release { client, owner, packet },
            21..31 => {
                let filter = random.any(self.state.awaiting(&client, owner)).unwrap_or_else(|| self.filter());
                let messages = random.several(3, || self.publication());
                Operation::DeliverRetained { client, owner, filter, messages, last: random.one_in(6) }
            }
            _ => {
                let retained = || random.pick([WantRetained::Always, WantRetained::IfNew, WantRetained::Never]);
                let one = || Subscription { filter: self.filter(), options: self.options(), retained: retained() };
                Operation::Subscribe { client, owner, subscriptions: random.several(3, one) }
            }
        })
    }

    fn of_share(&self, client: Box<str>) -> Operation {
        let random = &self.random;
        let (text, owner) =
            (random.pick(["$share/g/a/#", "$share/h/+/0", "$share/h/b/#", "a"]), OwnerEpoch::new(1 + random.below(3)));
        match (random.below(8), self.state.share_of(text)) {
            (0..3, _) => Operation::Leave { share: text.into(), client, owner },
            (3, Some((share, found))) => {
                let joined = found.members.get(&client).map_or(1, |member| member.joined + random.below(2));
                Operation::Dismiss { share, client, joined }
            }
            (4 | 5, Some((share, found))) => Operation::AcknowledgeShared {
                share,
                client,
                sequences: random.several(4, || self.sequence(&found.inbox)),
            },
            _ => {
                let (bound_to, options, limits) =
                    (random.one_in(2).then(|| self.node()), self.options(), self.limits());
                Operation::Join(Join { share: text.into(), client, owner, bound_to, options, limits })
            }
        }
    }

    /// One session exceeds the bounds that are too high for random operations, and then ends.
    fn large_session(&mut self) {
        let limits = Limits { messages: u32::MAX, bytes: u64::MAX, subscriptions: u32::MAX };
        let claim = Claim { limits, ..self.valid_claim("large") };
        self.apply(vec![Operation::LimitSubscriptions { bytes: 1 << 40 }, Operation::Claim(claim)]);
        let (client, owner) = (|| "large".into(), self.state.session_of("large").unwrap().1.profile.owner);
        let options = Options { qos: QoS::AtLeastOnce, ..self.options() };
        let subscribe = |filters: Vec<String>| {
            let one = |filter: String| Subscription { filter: filter.into(), options, retained: WantRetained::Always };
            Operation::Subscribe { client: client(), owner, subscriptions: filters.into_iter().map(one).collect() }
        };
        let long = |number| format!("l/{number}/{}", "x".repeat(60_000));
        self.apply(vec![subscribe(vec!["l/#".into()])]);
        // The long topics exceed the notes of a session, and the short ones make a backlog.
        for (backlogs, topics) in
            [(u64::MAX, (0..30).map(long).collect()), (0, vec!["l".into(); 1400]), (u64::MAX, vec!["l".into(); 200])]
        {
            let message = |topic: String| Publication {
                topic: topic.into(),
                qos: QoS::AtLeastOnce,
                retained_index: Some(1),
                once: None,
                ..self.publication()
            };
            let limit = Operation::LimitQueues(QueueLimits { backlogs, all: u64::MAX });
            self.apply(
                [limit].into_iter().chain(topics.into_iter().map(|topic| self.enqueue(message(topic)))).collect(),
            );
        }
        // Retained messages do not count as a backlog.
        let messages = vec![self.publication()];
        let deliver =
            Operation::DeliverRetained { client: client(), owner, filter: "l/#".into(), messages, last: true };
        self.apply(vec![Operation::LimitQueues(QueueLimits { backlogs: 0, all: u64::MAX }), deliver]);
        // The filters exceed the levels of patterns, what one entry sweeps, and the bytes of a session's filters.
        let deep = |number: u32| format!("{number:010b}").replace('0', "d/").replace('1', "+/") + "d";
        let filters = (0..800).flat_map(|number| [deep(number), format!("p/{number}")]).chain((0..18).map(long));
        self.apply(vec![subscribe(filters.collect())]);
        self.apply(vec![Operation::End(End { client: client(), owner, expiry: Some(0), drop_will: false })]);
        // This filter is among the last that the sweep removes.
        let message = || Publication { topic: "p/99".into(), ..self.publication() };
        self.apply((0..20).map(|_| self.enqueue(message())).collect());
    }

    /// A node loses more sessions than one entry ends.
    fn many_sessions(&mut self) {
        let claims: Vec<Claim> = (0..300).map(|number| self.valid_claim(&format!("m{number}"))).collect();
        let down = Operation::NodeDown { node: claims[0].node, epoch: claims[0].epoch };
        self.apply(claims.into_iter().map(Operation::Claim).collect());
        self.apply(vec![down]);
        self.random_entries(20);
    }

    /// A node loses more members of shares, and more subscriptions, than one entry removes.
    fn many_members(&mut self) {
        let (node, epoch, options) = (NodeId::new(10), NodeEpoch::FIRST, self.options());
        let limits = Limits { messages: 9, bytes: 1 << 20, subscriptions: 1000 };
        let join = |number: u32| {
            let (share, client) = (format!("$share/many/{}", number % 3).into(), number.to_string().into());
            let (owner, bound_to) = (OwnerEpoch::FIRST, Some((node, epoch)));
            Operation::Join(Join { share, client, owner, bound_to, options, limits })
        };
        self.apply([Operation::LimitSubscriptions { bytes: 1 << 40 }].into_iter().chain((0..2500).map(join)).collect());
        for client in ["s0", "s1", "s2", "s3", "s4"] {
            // Resumed with an expiry of 0, so it ends with its node.
            let claims = [600, 0].map(|expiry| Claim {
                node,
                epoch,
                expiry,
                clean_start: false,
                principal: "p".into(),
                limits,
                ..self.valid_claim(client)
            });
            self.apply(claims.map(Operation::Claim).into());
            let owner = self.state.session_of(client).unwrap().1.profile.owner;
            let one = |number: u32| Subscription {
                filter: number.to_string().into(),
                options,
                retained: WantRetained::Never,
            };
            self.apply(vec![Operation::Subscribe {
                client: client.into(),
                owner,
                subscriptions: (0..512).map(one).collect(),
            }]);
        }
        self.apply(vec![Operation::NodeDown { node, epoch }]);
        self.random_entries(20);
    }

    /// Messages beyond the limits of the queues, with one subscription identifier more each.
    fn many_identifiers(&mut self) {
        let limits = Limits { messages: 100, bytes: 1 << 20, subscriptions: 100 };
        let claim = Claim { node: NodeId::new(11), limits, ..self.valid_claim("identified") };
        let no_room = Operation::LimitQueues(QueueLimits { backlogs: 0, all: 0 });
        self.apply(vec![Operation::LimitSubscriptions { bytes: 1 << 40 }, no_room, Operation::Claim(claim)]);
        let owner = self.state.session_of("identified").unwrap().1.profile.owner;
        for levels in 1..=12 {
            let options =
                Options { qos: QoS::AtLeastOnce, no_local: false, identifier: Some(levels), ..self.options() };
            let filter = ("i/".repeat(levels as usize) + "#").into();
            let subscriptions = vec![Subscription { filter, options, retained: WantRetained::Never }];
            let publication =
                Publication { topic: "i/".repeat(12).into(), qos: QoS::AtLeastOnce, once: None, ..self.publication() };
            let sender = SenderSeq { node: NodeId::new(11), epoch: NodeEpoch::FIRST, number: levels.into(), floor: 0 };
            let subscribe = Operation::Subscribe { client: "identified".into(), owner, subscriptions };
            self.apply(vec![subscribe, Operation::Enqueue(Enqueue { sender, publication })]);
        }
        assert!(self.state.session_of("identified").unwrap().1.inbox.has_missed());
    }

    /// Sessions of [`Self::overlapping_filters`] get retained messages of all ages, and then await nothing more or end.
    fn retained_behind_common_notes(&mut self) {
        // It matches only one filter of each.
        let (topic, qos, retained_index) = ("o/x".into(), QoS::AtLeastOnce, Some(3));
        let publication = Publication { topic, qos, retained_index, once: None, ..self.publication() };
        let sender = SenderSeq { node: NodeId::new(12), epoch: NodeEpoch::FIRST, number: 3, floor: 0 };
        self.apply(vec![Operation::Enqueue(Enqueue { sender, publication })]);
        for client in (60..80).map(|session| format!("o{session}")) {
            let owner = self.state.session_of(&client).unwrap().1.profile.owner;
            let filters = self.state.awaiting(&client, owner);
            for filter in filters.into_iter().take(self.random.pick([3, 100])) {
                let (topic, retained_index) = ("o/".repeat(32).into(), Some(1 + self.random.below(3)));
                let messages = vec![Publication { topic, retained_index, once: None, ..self.publication() }];
                let client = client.as_str().into();
                self.apply(vec![Operation::DeliverRetained { client, owner, filter, messages, last: true }]);
            }
            if self.random.one_in(2) {
                let expiry = self.random.pick([None, Some(0)]);
                self.apply(vec![Operation::End(End { client: client.into(), owner, expiry, drop_will: true })]);
            }
        }
    }

    /// A retained message matches more awaited filters than it is noted for: of a few sessions, and then of many.
    fn overlapping_filters(&mut self) {
        let options = Options { qos: QoS::AtLeastOnce, no_local: false, ..self.options() };
        let one = |levels| Subscription {
            filter: ("o/".repeat(levels) + "#").into(),
            options,
            retained: WantRetained::Always,
        };
        for (number, sessions) in [(1, 0..70), (2, 70..300)] {
            for client in sessions.map(|session| format!("o{session}")) {
                let limits = Limits { subscriptions: 100, ..self.limits() };
                let claim = Claim { node: NodeId::new(12), limits, ..self.valid_claim(&client) };
                self.apply(vec![Operation::Claim(claim)]);
                let owner = self.state.session_of(&client).unwrap().1.profile.owner;
                let subscriptions = (1..if number == 1 { 32 } else { 10 }).map(one).collect();
                self.apply(vec![Operation::Subscribe { client: client.into(), owner, subscriptions }]);
            }
            let (topic, qos, retained_index) = ("o/".repeat(32).into(), QoS::AtLeastOnce, Some(number));
            let publication = Publication { topic, qos, retained_index, once: None, ..self.publication() };
            let sender = SenderSeq { node: NodeId::new(12), epoch: NodeEpoch::FIRST, number, floor: 0 };
            self.apply(vec![Operation::Enqueue(Enqueue { sender, publication })]);
        }
    }

    /// Returns a node with its present epoch, and sometimes with the one before. Epochs also begin without a `NodeDown`.
    fn node(&self) -> (NodeId, NodeEpoch) {
        let node = NodeId::new(self.random.below(3));
        let open = self.state.ended_epoch(node).map_or(0, NodeEpoch::get) + 1;
        (node, NodeEpoch::new(open.max(3 + self.claims.get() / 15) - u64::from(self.random.one_in(12))))
    }

    fn claim(&self, client: &str) -> Claim {
        let (random, (node, epoch)) = (&self.random, self.node());
        self.claims.set(self.claims.get() + 1);
        let will = random.one_in(2).then(|| {
            let (qos, retain, delay) = (random.qos(), random.one_in(2), random.pick([0, 1, 3]));
            Will { topic: "w".into(), qos, retain, delay, body: random.padding(9).into() }
        });
        Claim {
            client: client.into(),
            principal: if random.one_in(40) { "other" } else { "user" }.into(),
            node,
            epoch,
            connection: ConnectionId::new(self.claims.get() + 8 - random.pick([0, 0, 0, 8])),
            clean_start: random.one_in(8),
            expiry: random.pick([0, 1, 4, 600, 600, 600]),
            will,
            limits: self.limits(),
        }
    }

    /// Returns a claim that opens a durable session in any state.
    fn valid_claim(&self, client: &str) -> Claim {
        let (claim, connection) = (self.claim(client), ConnectionId::new(self.claims.get()));
        Claim { node: NodeId::new(9), epoch: NodeEpoch::FIRST, connection, expiry: 600, ..claim }
    }

    fn enqueue(&self, publication: Publication) -> Operation {
        let (node, epoch) = self.node();
        let number = self.random.number(self.numbers.borrow_mut().entry((node, epoch)).or_default());
        let sender = SenderSeq { node, epoch, number, floor: number.saturating_sub(self.random.below(9)) };
        Operation::Enqueue(Enqueue { sender, publication })
    }

    /// Long topics fill the room for notes. Short ones repeat, so that live copies hide retained messages.
    fn publication(&self) -> Publication {
        let random = &self.random;
        let padding = random.padding(random.pick([1, 1, 1500]));
        Publication {
            topic: format!("{}/{}{padding}", random.pick(["a", "a", "b", "$c"]), random.below(2)).into(),
            qos: random.qos(),
            retain: random.one_in(2),
            publisher: random.one_in(2).then(|| format!("c{}", random.below(6)).into()),
            expiry: random.pick([None, Some(2)]),
            retained_index: (!random.one_in(3)).then(|| 1 + random.below(20)),
            once: random.one_in(3).then(|| random.once()),
            body: random.padding(40).into(),
        }
    }

    fn filter(&self) -> Box<str> {
        self.random.pick(["#", "a/#", "a/+", "a/0", "+/+", "+/1", "b/#", "$c/0", "$share/g/a/#", "#/a"]).into()
    }

    fn options(&self) -> Options {
        let random = &self.random;
        let identifier = random.pick([None, Some(1), Some(2)]);
        Options { qos: random.qos(), no_local: random.one_in(3), retain_as_published: random.one_in(2), identifier }
    }

    fn limits(&self) -> Limits {
        let random = &self.random;
        Limits {
            messages: random.pick([3, 24, 60]),
            bytes: random.pick([300, 9000, 90_000]),
            subscriptions: random.pick([2, 8]),
        }
    }

    /// Returns the number of a slot, or one that no slot has yet.
    fn sequence(&self, inbox: &Inbox) -> InboxSeq {
        self.random.any(inbox.from(InboxSeq::FIRST).map(|(sequence, _)| sequence).chain([inbox.next()])).unwrap()
    }
}
