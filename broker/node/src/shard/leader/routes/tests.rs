//! Interleavings of a leader's changes with meta, step by step.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use covey_core::meta::Answer;
use covey_core::shard::{Claim, Entry, Limits, Operation, Options, Outcome, Publication, Subscription, WantRetained};
use covey_types::{ConnectionId, NodeEpoch, NodeId};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::*;
use crate::publish::{DueWill, Reading};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

thread_local! {
    /// Number of the filters whose confirmation this thread has examined.
    pub(super) static EXAMINED: Cell<usize> = const { Cell::new(0) };
}

/// Meta, with entries and confirmations under the control of the test.
struct World {
    meta: Arc<MetaReplica>,
    index: Mutex<u64>,
    proposed: Mutex<VecDeque<(Command, oneshot::Sender<Option<u64>>)>>,
    awaited: Mutex<VecDeque<oneshot::Sender<()>>>,
}

impl World {
    fn new() -> Arc<Self> {
        let (proposed, awaited) = (Mutex::default(), Mutex::default());
        Arc::new(Self { meta: MetaReplica::new(), index: Mutex::new(0), proposed, awaited })
    }

    /// Commits and applies the oldest command, even if its proposer has gone.
    fn commit(&self) {
        let (command, answer) = self.proposed.lock().pop_front().expect("nothing is proposed");
        let mut index = self.index.lock();
        *index += 1;
        let answered = self.meta.state.write().apply(*index, command, &mut Rows::new());
        reply(answer, (answered == Answer::Done).then_some(*index));
    }

    /// Confirms the oldest wait: every leased node has applied its index.
    fn confirm(&self) {
        reply(self.awaited.lock().pop_front().expect("nothing waits for a confirmation"), ());
    }

    fn has_route(&self, filter: &str) -> bool {
        self.meta.state.read().route(ShardId::new(0), filter).is_some()
    }
}

struct Fake(Arc<World>);

impl LeaderContext for Fake {
    fn propose_meta(&self, command: Command) -> BoxFuture<'static, Option<u64>> {
        let (answer, receiver) = oneshot::channel();
        self.0.proposed.lock().push_back((command, answer));
        Box::pin(async move { receiver.await.unwrap() })
    }

    fn await_route(&self, _index: u64) -> BoxFuture<'static, ()> {
        let (answer, receiver) = oneshot::channel();
        self.0.awaited.lock().push_back(answer);
        Box::pin(async move { receiver.await.unwrap() })
    }

    fn meta_applied(&self) -> u64 {
        *self.0.index.lock()
    }

    fn read_retained(&self, _reading: Reading) -> BoxFuture<'static, (Vec<Publication>, Option<Reading>)> {
        Box::pin(std::future::pending())
    }

    fn retained_index(&self) -> BoxFuture<'static, u64> {
        Box::pin(std::future::pending())
    }

    fn is_replaced(&self, _: &str, _: u64, _: &[u8]) -> bool {
        false
    }

    fn publish_will(&self, _due: DueWill, _routed: oneshot::Sender<()>) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn has_subscription(&self, _client: Box<str>, _filter: Box<str>) -> BoxFuture<'static, Option<bool>> {
        unreachable!()
    }

    fn on_missed(&self, _count: u64) {}

    fn has_room_for_session(&self, _of_user: usize) -> bool {
        true
    }

    fn on_overrun(&self) {}

    fn on_unreachable(&self) {}

    fn on_outdated(&self) {}

    fn on_expired(&self, _count: u64) {}

    fn on_discarded(&self, _owner: &str, _count: u64) {}

    fn on_returned(&self, _offline: std::time::Duration) {}
}

/// A shard with one session, and the routes of its leader.
struct Shard {
    state: ShardState,
    owner: OwnerEpoch,
    routes: Routes,
    world: Arc<World>,
}

impl Shard {
    fn led(world: &Arc<World>, last: u64) -> Self {
        let mut state = ShardState::default();
        let claim = Claim {
            client: "c".into(),
            principal: "p".into(),
            node: NodeId::new(1),
            epoch: NodeEpoch::FIRST,
            connection: ConnectionId::new(1),
            clean_start: false,
            expiry: 600,
            will: None,
            limits: Limits { messages: 10, bytes: 1000, subscriptions: 100_000 },
        };
        let outcome = apply(&mut state, Operation::Claim(claim));
        let Outcome::Claimed(claimed) = outcome else { panic!("{outcome:?}") };
        let routes = Routes::new(ShardId::new(0), 1, last, world.meta.clone(), Arc::new(Fake(world.clone())));
        Self { state, owner: claimed.owner, routes, world: world.clone() }
    }

    /// Handles all completed steps.
    fn advance(&mut self) {
        while let Some(Some(step)) = self.routes.steps.next().now_or_never() {
            self.routes.on_step(step, &self.state);
        }
        self.routes.publish(&self.state);
    }

    fn commit(&mut self) {
        self.world.commit();
        self.advance();
    }

    fn confirm(&mut self) {
        self.world.confirm();
        self.advance();
    }

    fn apply_subscribe(&mut self, filters: impl Iterator<Item = Box<str>>) {
        let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
        let subscriptions =
            filters.map(|filter| Subscription { filter, options, retained: WantRetained::Never }).collect();
        apply(&mut self.state, Operation::Subscribe { client: "c".into(), owner: self.owner, subscriptions });
    }

    fn subscribe(&mut self, filter: &str) {
        self.apply_subscribe([filter.into()].into_iter());
        self.touched(filter);
        self.wait(self.owner, vec![filter.into()]);
    }

    fn wait(&mut self, owner: OwnerEpoch, filters: Vec<Box<str>>) {
        self.routes.wait(Waiting { owner, filters, answer: Some((0, 0, Outcome::Done)), retained: Default::default() });
    }

    fn unsubscribe(&mut self, filter: &str) {
        let filters = vec![filter.into()];
        apply(&mut self.state, Operation::Unsubscribe { client: "c".into(), owner: self.owner, filters });
        self.touched(filter);
    }

    fn touched(&mut self, filter: &str) {
        self.routes.touch(filter.into(), &self.state);
        self.advance();
    }

    /// Returns the number of SUBACKs that may be sent now.
    fn ready(&mut self) -> usize {
        self.routes.ready(&self.state).len()
    }
}

fn apply(state: &mut ShardState, operation: Operation) -> Outcome {
    state.apply(Entry { time: 0, operations: vec![operation] }, &mut Rows::new()).remove(0)
}

#[test]
fn a_resumed_session_waits_for_its_routes_only_while_its_connection_lasts() {
    let mut shard = Shard::led(&World::new(), 0);
    shard.commit();
    shard.subscribe("a");
    let (owner, filters) = (shard.owner, vec![Box::from("a")]);
    shard.routes.wait(Waiting { owner, filters: filters.clone(), answer: None, retained: ("c".into(), filters) });
    assert_eq!(shard.ready(), 0);
    shard.routes.close(owner);
    shard.commit();
    (0..2).for_each(|_| shard.confirm());
    assert_eq!(shard.ready(), 1, "only the SUBSCRIBE is left");
}

#[test]
fn a_subscribe_examines_none_of_those_that_keep_waiting() {
    let mut shard = Shard::led(&World::new(), 0);
    shard.commit();
    shard.subscribe("a");
    for owner in std::iter::successors(Some(shard.owner), |owner| Some(owner.next())).take(5000) {
        shard.wait(owner, vec!["a".into()]);
    }
    while shard.routes.has_postponed() {
        assert_eq!(shard.ready(), 0);
    }
    EXAMINED.set(0);
    shard.subscribe("a");
    assert_eq!((shard.ready(), EXAMINED.get()), (0, 1));
}

#[test]
fn a_suback_waits_until_its_route_is_confirmed() {
    let world = World::new();
    let mut shard = Shard::led(&world, 0);
    shard.commit();
    shard.subscribe("a");
    assert_eq!(shard.ready(), 0);
    shard.commit();
    assert_eq!((shard.ready(), world.has_route("a")), (0, true), "not confirmed by any node");
    shard.confirm();
    assert_eq!(shard.ready(), 0, "only the routes as of the fence are confirmed");
    shard.confirm();
    assert_eq!(shard.ready(), 1);
}

#[test]
fn a_term_that_is_begun_again_publishes_above_all_it_published_before() {
    let world = World::new();
    let mut first = Shard::led(&world, 0);
    first.commit();
    first.subscribe("a");
    first.commit();
    first.unsubscribe("a");
    // The removal is in progress when the leader begins again in the same term, and "a" is subscribed again.
    let mut second = Shard::led(&world, first.routes.order());
    drop(first);
    second.subscribe("a");
    second.subscribe("b");
    for _ in 0..3 {
        second.commit();
    }
    assert!(world.has_route("a") && world.has_route("b"), "meta refused the second fence of the term");
}

#[test]
fn a_leader_whom_meta_refuses_confirms_nothing() {
    let world = World::new();
    let mut former = Shard::led(&world, 0);
    former.commit();
    former.subscribe("a");
    let later = Command::FenceShard { shard: ShardId::new(0), order: 2 << 32 };
    world.meta.state.write().apply(9, later, &mut Rows::new());
    world.commit();
    let step = former.routes.steps.next().now_or_never().flatten();
    assert!(matches!(step, Some(Step::Refused)));
    former.confirm();
    assert_eq!((former.ready(), world.awaited.lock().len()), (0, 0));
}

#[test]
fn a_subscription_waits_where_the_route_is_about_to_go() {
    let world = World::new();
    let mut shard = Shard::led(&world, 0);
    shard.commit();
    shard.subscribe("a");
    shard.commit();
    shard.confirm();
    shard.confirm();
    assert_eq!(shard.ready(), 1);
    shard.unsubscribe("a");
    shard.subscribe("a");
    assert_eq!(shard.ready(), 0, "the removal is in progress");
    shard.commit();
    assert_eq!((shard.ready(), world.has_route("a")), (0, false));
    shard.commit();
    shard.confirm();
    assert_eq!((shard.ready(), world.has_route("a")), (1, true));
}

#[test]
fn a_route_that_came_back_is_not_confirmed_by_the_question_of_before() {
    let world = World::new();
    let mut shard = Shard::led(&world, 0);
    shard.commit();
    shard.confirm();
    shard.subscribe("a");
    shard.commit();
    shard.unsubscribe("a");
    shard.commit();
    shard.subscribe("a");
    shard.commit();
    shard.confirm();
    assert_eq!(shard.ready(), 0, "a node may still have the state without the route");
    shard.confirm();
    // The first SUBSCRIBE is answered together with the second one.
    assert_eq!(shard.ready(), 2);
}

#[test]
fn an_unsubscribe_is_not_answered_before_the_subscribe_of_its_connection() {
    let world = World::new();
    let mut shard = Shard::led(&world, 0);
    shard.commit();
    shard.confirm();
    shard.subscribe("a");
    shard.wait(shard.owner, vec![]);
    shard.wait(shard.owner.next(), vec![]);
    assert_eq!(shard.ready(), 1, "only that of the other connection");
    shard.commit();
    shard.confirm();
    assert_eq!(shard.ready(), 2);
}

#[test]
fn a_confirmation_that_crosses_the_removal_of_its_route_is_void() {
    let world = World::new();
    let mut shard = Shard::led(&world, 0);
    shard.commit();
    shard.confirm();
    shard.subscribe("a");
    shard.commit();
    shard.unsubscribe("a");
    assert_eq!(shard.ready(), 1);
    // The removal is proposed and not committed.
    shard.confirm();
    shard.commit();
    shard.subscribe("a");
    assert_eq!((shard.ready(), world.has_route("a")), (0, false));
    shard.commit();
    shard.confirm();
    assert_eq!(shard.ready(), 1);
}

#[test]
fn many_changes_are_published_in_entries_of_bounded_size() {
    let world = World::new();
    let filters: Vec<Box<str>> = (0..100).map(|number| format!("{number}{}", "x".repeat(65_000)).into()).collect();
    let changes = filters.iter().map(|filter| (filter.clone(), Some(QoS::AtLeastOnce))).collect();
    let left_over = Command::Routes { shard: ShardId::new(0), order: 1, changes };
    assert_eq!(world.meta.state.write().apply(1, left_over, &mut Rows::new()), Answer::Done);
    let mut shard = Shard::led(&world, 0);
    let proposed = || world.proposed.lock().front().map(|(command, _)| command.encode().len());
    while let Some(bytes) = proposed() {
        assert!(bytes < 2 << 20, "{bytes}");
        shard.commit();
    }
    assert!(!filters.iter().any(|filter| world.has_route(filter)));
}

/// Returns a leader with its fence committed. Its predecessor has published the routes `inherited`, and its session has `subscribed`.
fn successor(inherited: Range<usize>, subscribed: Range<usize>) -> Shard {
    let world = World::new();
    let changes = inherited.map(|number| (numbered(number), Some(QoS::AtLeastOnce))).collect();
    let routes = Command::Routes { shard: ShardId::new(0), order: 1, changes };
    assert_eq!(world.meta.state.write().apply(1, routes, &mut Rows::new()), Answer::Done);
    let mut shard = Shard::led(&world, 0);
    shard.apply_subscribe(subscribed.map(numbered));
    EXAMINED.set(0);
    shard.commit();
    shard
}

fn numbered(number: usize) -> Box<str> {
    format!("{number:05}").into()
}

#[test]
fn a_new_leader_compares_the_routes_of_its_predecessor_with_the_subscriptions_in_steps() {
    let mut shard = successor(0..20_000, 1000..21_000);
    while shard.routes.has_postponed() || !shard.world.proposed.lock().is_empty() {
        assert!(EXAMINED.take() <= 6000);
        if shard.world.proposed.lock().is_empty() { shard.advance() } else { shard.commit() }
    }
    let meta = shard.world.meta.state.read();
    assert!(meta.routes_from(ShardId::new(0), "").eq(shard.state.routes_from("")));
    assert_eq!(shard.state.routes_from("").count(), 20_000);
}

#[test]
fn a_new_leader_keeps_no_copy_of_the_routes_of_its_predecessor_and_confirms_them_together() {
    let mut shard = successor(0..3000, 0..3000);
    shard.wait(shard.owner, vec![numbered(7), numbered(2999)]);
    assert_eq!(shard.ready(), 0);
    shard.confirm();
    assert_eq!((shard.ready(), shard.routes.published.capacity()), (1, 0));
}

#[test]
fn a_route_of_a_later_leader_confirms_no_subscribe_at_its_predecessor() {
    let mut former = successor(0..0, 0..0);
    former.confirm();
    let later =
        Command::Routes { shard: ShardId::new(0), order: 2 << 32, changes: vec![("a".into(), Some(QoS::AtLeastOnce))] };
    assert_eq!(former.world.meta.state.write().apply(9, later, &mut Rows::new()), Answer::Done);
    former.subscribe("a");
    assert_eq!(former.ready(), 0);
}

#[test]
fn changes_of_routes_leave_no_memory_behind() {
    let mut shard = successor(0..2000, 2000..4000);
    while !shard.world.proposed.lock().is_empty() {
        shard.commit();
    }
    assert!(shard.routes.published.capacity() >= 2000);
    while !shard.world.awaited.lock().is_empty() {
        shard.confirm();
    }
    assert!(shard.routes.published.capacity() <= 256);
}

#[test]
fn filters_that_change_again_and_again_do_not_keep_later_ones_waiting() {
    let mut shard = successor(0..0, 0..0);
    let filters: Changes = (0..2000).map(|number| (numbered(number), Some(QoS::AtLeastOnce))).collect();
    // No subscription has these routes, so each change removes some. Nothing notes that, and they are due again.
    shard.routes.published.on_proposed(&filters);
    let mut taken = BTreeSet::new();
    for _ in 0..4 {
        for (filter, _) in &filters {
            shard.routes.touch(filter.clone(), &shard.state);
        }
        let changes = shard.routes.take_changes(&shard.state);
        assert!((500..1000).contains(&changes.len()), "{}", changes.len());
        taken.extend(changes.into_iter().map(|(filter, _)| filter));
    }
    assert_eq!(taken.len(), 2000);
}

#[test]
fn routes_are_removed_while_higher_filters_keep_coming() {
    let mut shard = Shard::led(&World::new(), 0);
    shard.commit();
    // Two of them fill a change.
    let filter = |number: usize| format!("{number:04}{}", "x".repeat(60_000));
    (0..8).for_each(|number| shard.subscribe(&filter(number)));
    for number in 8..200 {
        shard.unsubscribe(&filter(number - 8));
        shard.subscribe(&filter(number));
        if number % 2 == 1 {
            shard.commit();
        }
        assert!(shard.world.meta.state.read().routes_from(ShardId::new(0), "").count() <= 16, "{number}");
    }
}

#[test]
fn subscriptions_that_come_and_go_leave_nothing_behind_while_meta_does_not_commit() {
    let mut shard = Shard::led(&World::new(), 0);
    for filter in (0..100).map(|number| number.to_string()) {
        shard.subscribe(&filter);
        shard.unsubscribe(&filter);
    }
    assert!(shard.routes.dirty.is_empty());
}

#[test]
fn many_subscribes_that_are_confirmed_together_are_answered_in_steps_and_in_order() {
    let mut shard = Shard::led(&World::new(), 0);
    for id in 0..1200 {
        let (filters, answer) = (vec!["a".into(), "b".into()], Some((1, id, Outcome::Done)));
        shard.routes.wait(Waiting { owner: shard.owner, filters, answer, retained: Default::default() });
    }
    let steps = std::iter::from_fn(|| shard.routes.has_postponed().then(|| shard.routes.ready(&shard.state)));
    let ids: Vec<Vec<u64>> = steps.map(|ready| ready.into_iter().map(|one| one.answer.unwrap().1).collect()).collect();
    assert_eq!(ids, [0..512, 512..1024, 1024..1200].map(Vec::from_iter));
}
