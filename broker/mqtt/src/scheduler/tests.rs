//! The order of tasks, with times that the tests choose, and the scheduler on both kinds of runtime.

use std::future::{poll_fn, ready};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Wake;
use std::time::Duration;

use futures::FutureExt as _;

use super::queue::{LINK_PATIENCE, SLICE};
use super::*;
use crate::budget::{Backlog, Budget, Overdraft};

const CROWD: Class = Class::User(1);
const OTHER: Class = Class::User(2);
/// Time of a poll of which a hundred fill a slice.
const SHORT: Duration = Duration::from_micros(20);

/// A queue whose slice is used up, and tasks that each want one poll.
struct Line {
    queue: Queue,
    tasks: Vec<(Class, Place, Duration, Waker)>,
    woken: Arc<Mutex<Vec<usize>>>,
}

struct Numbered(usize, Arc<Mutex<Vec<usize>>>);

impl Wake for Numbered {
    fn wake(self: Arc<Self>) {
        self.1.lock().push(self.0);
    }
}

impl Line {
    /// Begins with this many short tasks of [`CROWD`].
    fn behind(crowd: usize) -> Self {
        let mut line = Self { queue: Queue::new(1), tasks: Vec::new(), woken: Arc::default() };
        (0..200).for_each(|_| line.queue.charge(Turn::InOrder, SHORT));
        line.add(crowd, CROWD, Place::Outside, SHORT);
        line
    }

    fn add(&mut self, count: usize, class: Class, place: Place, time: Duration) {
        for _ in 0..count {
            let (waker, mut place) = (Waker::from(Arc::new(Numbered(self.tasks.len(), self.woken.clone()))), place);
            assert!(self.queue.poll_turn(class, &mut place, &waker).is_pending());
            self.tasks.push((class, place, time, waker));
        }
    }

    fn call(&mut self, round: Duration) {
        self.queue.add_dispatcher();
        self.queue.call_slice(round).0.into_iter().for_each(Waker::wake);
    }

    /// Runs a slice after a round of this length, and returns the numbers of its tasks.
    fn slice_after(&mut self, round: Duration) -> Vec<usize> {
        self.call(round);
        let mut woken = std::mem::take(&mut *self.woken.lock());
        woken.retain(|number| {
            let (class, place, time, waker) = &mut self.tasks[*number];
            self.queue.poll_turn(*class, place, waker).map(|turn| self.queue.charge(turn, *time)).is_ready()
        });
        woken
    }

    fn slices(&mut self) -> impl Iterator<Item = Vec<usize>> {
        std::iter::repeat_with(|| self.slice_after(SLICE)).take_while(|slice| !slice.is_empty())
    }
}

#[test]
fn other_users_and_handshakes_overtake_a_crowd_which_keeps_its_order() {
    let mut line = Line::behind(1000);
    line.add(2, OTHER, Place::Outside, SHORT);
    line.add(1, Class::Handshake, Place::Outside, SHORT);
    line.add(1, Class::User(3), Place::Outside, SHORT);
    let expected: Vec<_> = [1002, 1000, 1003, 1001].into_iter().chain(0..1000).collect();
    assert_eq!(line.slices().flatten().collect::<Vec<_>>(), expected);
}

#[test]
fn long_tasks_of_other_users_at_most_double_the_wait_of_a_crowd() {
    let mut line = Line::behind(5000);
    (2..1000).for_each(|user| line.add(1, Class::User(user), Place::Outside, SLICE / 2));
    let overtakers = line.slices().flatten().take_while(|number| *number != 4999).filter(|number| *number >= 5000);
    // A hundred take as long as the crowd.
    let count = overtakers.count();
    assert!((90..=105).contains(&count), "{count}");
}

#[test]
fn a_slice_ends_in_time_although_its_tasks_take_longer_than_those_before() {
    let mut line = Line::behind(0);
    line.add(200, CROWD, Place::Outside, SLICE / 2);
    assert_eq!(line.slices().take(2).collect::<Vec<_>>(), [[0, 1], [2, 3]]);
}

#[test]
fn the_last_task_waits_again_if_the_runtime_runs_it_first() {
    let mut line = Line::behind(2);
    line.add(1, Class::Last, Place::Outside, SHORT);
    line.call(SLICE);
    line.woken.lock().rotate_right(1);
    assert_eq!(line.slices().collect::<Vec<_>>(), [vec![0, 1], vec![2]]);
}

#[test]
fn a_slice_grows_while_the_cluster_is_busy() {
    let mut line = Line::behind(0);
    line.add(200, CROWD, Place::Outside, SLICE / 2);
    assert_eq!(line.slice_after(Duration::from_secs(1)).len(), 8);
}

#[test]
fn called_tasks_that_have_not_run_count_towards_the_next_slice() {
    let mut line = Line::behind(1000);
    (0..5).for_each(|_| line.call(SLICE));
    assert_eq!(line.woken.lock().len(), 104);
}

#[tokio::test(start_paused = true)]
async fn a_sender_waits_for_receivers_that_lag_and_a_link_does_so_for_a_limited_time() {
    let mut line = Line::behind(1000);
    assert!(line.queue.poll_turn(Class::Link, &mut Place::Outside, Waker::noop()).is_ready());
    line.add(1, OTHER, Place::Ahead, SHORT);
    line.add(1, Class::Link, Place::Ahead, SHORT);
    assert_eq!(line.slice_after(SLICE), (0..100).collect::<Vec<_>>());
    tokio::time::advance(LINK_PATIENCE).await;
    let rest: Vec<_> = line.slices().flatten().collect();
    assert_eq!((rest.get(100), rest.last()), (Some(&1001), Some(&1000)));
}

#[tokio::test(start_paused = true)]
async fn a_receiver_lags_with_a_long_backlog_or_with_any_while_the_node_holds_much() {
    let (scheduler, node) = (Scheduler::new(1), Budget::new(1 << 20));
    let backlog = Backlog::new(Overdraft::new(node.clone()), "user");
    let is_ahead = || {
        let mut sender = scheduler.run(OTHER, poll_fn(|_| Poll::Ready(backlog.admit(100))));
        (&mut sender).now_or_never().unwrap();
        sender.member.place == Place::Ahead
    };
    let others = node.charge(300_000);
    assert!(!is_ahead());
    let _short = backlog.admit(100);
    assert!(is_ahead());
    drop(others);
    assert!(!is_ahead());
    let _long = backlog.admit(100_000);
    assert!(is_ahead());
    backlog.set_blocked(true);
    assert!(!is_ahead());
}

#[tokio::test(start_paused = true)]
async fn a_task_proceeds_without_a_further_wait_and_one_that_is_dropped_leaves_the_queue() {
    let scheduler = Scheduler::new(1);
    scheduler.0.queue.lock().charge(Turn::InOrder, SLICE);
    assert_eq!(scheduler.proceed(CROWD, ready(())).now_or_never(), Some(()));
    assert_eq!(scheduler.run(CROWD, ready(())).now_or_never(), None);
    assert!(scheduler.0.queue.lock().call_slice(SLICE).0.is_empty());
}

/// Runs 1,000 busy tasks to their end, and returns the median of their polls between two polls of a task outside the scheduler.
async fn polls_between_two_of_the_cluster(threads: usize) -> usize {
    let (scheduler, polls) = (Scheduler::new(threads), Arc::new(AtomicUsize::new(0)));
    let busy = async |polls: Arc<AtomicUsize>| {
        for _ in 0..4 {
            std::thread::sleep(SLICE / 10);
            polls.fetch_add(1, Relaxed);
            yield_now().await;
        }
    };
    let cluster = tokio::spawn(async move {
        (0..1000).for_each(|_| drop(tokio::spawn(scheduler.run(CROWD, busy(polls.clone())))));
        let mut seen = Vec::new();
        // Unlike `yield_now`, this puts the task at the end of the queue on both runtimes.
        poll_fn(|cx| {
            let now = polls.load(Relaxed);
            seen.extend(Some(now).filter(|now| seen.last() != Some(now)));
            cx.waker().wake_by_ref();
            if now < 4000 { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        seen
    });
    let seen = tokio::time::timeout(Duration::from_mins(1), cluster).await.unwrap().unwrap();
    let mut gaps: Vec<_> = seen.windows(2).flat_map(|pair| vec![pair[1] - pair[0]; pair[1] - pair[0]]).collect();
    gaps.sort_unstable();
    gaps[gaps.len() / 2]
}

#[tokio::test]
async fn the_cluster_waits_for_few_busy_tasks_on_one_thread() {
    let polls = polls_between_two_of_the_cluster(1).await;
    assert!(polls < 100, "{polls}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_waits_for_few_busy_tasks_on_two_threads() {
    let polls = polls_between_two_of_the_cluster(2).await;
    assert!(polls < 100, "{polls}");
}

#[tokio::test(start_paused = true)]
async fn work_that_a_task_leaves_to_others_ends_its_turn_and_counts_in_the_slice() {
    let scheduler = Scheduler::new(1);
    let must_yield = |work| {
        scheduler.run(CROWD, async move { crowding::watch(|| crowding::report_deferred(work)).1 }).now_or_never()
    };
    assert_eq!([SLICE / 3, SLICE / 3, SLICE, SHORT].map(must_yield), [Some(false), Some(false), Some(true), None]);
}

#[tokio::test]
async fn a_task_waits_for_no_turn_during_urgent_work_and_for_each_one_afterwards() {
    let scheduler = Scheduler::new(1);
    scheduler.0.queue.lock().charge(Turn::InOrder, SLICE);
    let polls = Cell::new(0);
    let mut task = std::pin::pin!(scheduler.proceed(CROWD, async {
        urgent(yield_now()).await;
        polls.set(1);
        yield_now().await;
        polls.set(2);
    }));
    // The slice is used up, and no dispatcher runs meanwhile.
    let seen = [(); 3].map(|()| (task.as_mut().now_or_never(), polls.get()).1);
    assert_eq!(seen, [0, 1, 1]);
}
