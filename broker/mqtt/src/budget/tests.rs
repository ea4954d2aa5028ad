//! Charges, and what may wait for a connection.

use futures::FutureExt as _;

use super::*;

const LIMIT: usize = 8 << 20;
/// The part of the overdraft that a single user gets.
const PART: usize = LIMIT / 12;

fn backlog(node: &Budget) -> Backlog {
    Backlog::new(Overdraft::new(node.clone()), "user")
}

#[test]
fn a_message_for_many_connections_is_charged_once_until_the_last_one_has_sent_it() {
    let node = Budget::new(LIMIT);
    let mut payload = Bytes::from(vec![0; 200_000]);
    node.share(&mut payload, 200_000);
    let wait = |_| (backlog(&node).admit(200_000).unwrap(), payload.clone());
    let mut waiting: Vec<_> = (0..1000).map(wait).collect();
    drop(payload);
    assert_eq!(node.used(), 200_000 + 999 * UNSHARED_BYTES);
    waiting.truncate(1);
    assert_eq!(node.used(), 200_000);
    drop(waiting);
    assert_eq!(node.used(), 0);
}

#[test]
fn the_more_the_node_holds_the_less_may_wait_for_a_connection() {
    let node = Budget::new(LIMIT);
    let overdraft = Overdraft::new(node.clone());
    let same_user = Backlog::new(overdraft.clone(), "user");
    assert!(same_user.renew_loan(PART));
    let count = |admit: fn(&Backlog, usize) -> Option<Room>, bytes| {
        let backlog = Backlog::new(overdraft.clone(), "user");
        (0..1000).map_while(|_| admit(&backlog, bytes)).collect::<Vec<_>>().len()
    };
    let counts = || [4 << 10, 2 << 20].map(|bytes| (count(Backlog::admit_qos0, bytes), count(Backlog::admit, bytes)));
    assert_eq!(counts(), [(256, 1000), (1, 1000)]);
    let mut others = node.charge(LIMIT + 1);
    assert_eq!(counts(), [(4, 1000), (1, 1000)]);
    others.set(2 * LIMIT + 1);
    assert_eq!(counts(), [(4, 4), (0, 0)]);
}

#[test]
fn messages_wait_beyond_twice_the_budget_as_far_as_their_user_can_borrow() {
    let overdraft = Overdraft::new(Budget::new(LIMIT));
    let (_others, hostile) = (overdraft.node().charge(2 * LIMIT + 1), Backlog::new(overdraft.clone(), "hostile"));
    assert!(hostile.renew_loan(PART));
    for admit in [Backlog::admit, Backlog::admit_qos0] {
        let backlog = Backlog::new(overdraft.clone(), "user");
        let waiting: Vec<_> = (0..1000).map_while(|_| admit(&backlog, 100_000)).collect();
        assert_eq!(waiting.len(), 2 * PART / 3 / 100_000);
        assert!(admit(&hostile, 100_000).is_none());
    }
}

/// 32 bytes and the counters of the `Arc` are a size class of jemalloc (docs/performance.md#where-coveys-time-goes).
#[test]
fn a_backlog_keeps_its_size_class() {
    assert_eq!(size_of::<Waiting>(), 32);
}

#[test]
fn waiters_go_on_when_the_budget_is_no_longer_exceeded() {
    let budget = Budget::new(10);
    let (first, mut second) = (budget.charge(10), budget.charge(5));
    let mut relieved = Box::pin(budget.relieved());
    second.set(1);
    assert!(relieved.as_mut().now_or_never().is_none());
    drop(first);
    assert!(relieved.now_or_never().is_some());
}

#[test]
fn waiters_go_on_when_the_limit_is_raised() {
    let budget = Budget::new(10);
    let _charge = budget.charge(5);
    budget.set_limit(4);
    let mut relieved = Box::pin(budget.relieved());
    assert!(relieved.as_mut().now_or_never().is_none());
    budget.set_limit(10);
    assert!(relieved.now_or_never().is_some());
}

#[test]
fn a_burst_has_an_eighth_of_the_budget_and_all_together_have_half() {
    let node = Budget::new(4000);
    let [first, second] = [(); 2].map(|()| backlog(&node));
    let _eighth = first.admit(500);
    assert!(first.has_room_for_burst());
    let _more = first.admit(1);
    assert!(!first.has_room_for_burst() && second.has_room_for_burst());
    let _others = node.charge(1500);
    assert!(!second.has_room_for_burst());
}

/// A client that has just subscribed to thousands of filters has large records, and is not behind.
#[test]
fn records_count_for_a_connection_but_not_as_its_burst() {
    let backlog = backlog(&Budget::new(LIMIT));
    let mut records = backlog.records();
    records.set(FREE_RECORD_BYTES + LIMIT / 4);
    assert!(backlog.has_room_for_burst() && backlog.bytes() == LIMIT / 4);
    drop(records);
    assert_eq!(backlog.bytes(), 0);
}
