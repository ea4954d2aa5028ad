//! The task of a shard's client: finds the leader, resends what has no outcome, and handles the leader's frames.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use covey_core::shard::{Operation, Outcome};
use covey_supervise::sleep_period;
use covey_types::NodeEpoch;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, trace, warn};

use super::flow::Flow;
use super::{DeliverySink, ShardClient, ShardDialer, State};
use crate::channel::reply;
use crate::intake::Intake;
use crate::membership::FormatLevel;
use crate::shard::late_ends::LateEnds;
use crate::shard::link::{Link, LinkSender};
use crate::shard::wire::{FromShard, SharedDelivery, ToShard};

/// Interval of the check for a stalled link.
const STALL_INTERVAL: Duration = Duration::from_secs(3);
/// Interval at which abandoned calls are dropped while the shard is unreachable.
const TIDY_INTERVAL: Duration = Duration::from_secs(1);
/// A link without any answer for this long, while operations wait, is reopened. The time for the largest message is added.
/// Resends are deduplicated.
const LINK_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A shard whose leader has not been found for this long counts as unreachable. After the death of a leader the next one is found within a second.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// A search for the shard's leader.
#[derive(Debug)]
pub(super) struct Search {
    /// When the last leader was lost, or the epoch began.
    since: Instant,
    /// True once this search was logged as unsuccessful.
    logged: bool,
    /// When abandoned calls were last dropped, or the search began.
    tidied: Instant,
}

impl ShardClient {
    fn deliver_shared(&self, delivery: &SharedDelivery, sink: &impl DeliverySink) {
        self.state.lock().members.delivered(delivery);
        let SharedDelivery { share, number, client, owner, .. } = delivery;
        for sequence in sink.on_shared(delivery) {
            self.acknowledge_shared(share, *number, client, *owner, sequence);
        }
    }

    /// Returns whether the shard's leader has not been found for [`UNREACHABLE_AFTER`].
    pub(crate) fn is_unreachable(&self) -> bool {
        self.state.lock().search.as_ref().is_some_and(Search::is_long)
    }

    /// Asks whether the session of a client has a subscription. Returns `None` once the shard is unreachable or the epoch has ended, because
    /// the caller has questions for other shards too.
    pub(crate) async fn has_subscription(&self, client: Box<str>, filter: Box<str>) -> Option<bool> {
        let mut answer = self.call(Operation::HasSubscription { client, filter });
        while !self.is_unreachable() {
            match timeout(TIDY_INTERVAL, &mut answer).await {
                Ok(Ok(Outcome::Known(has))) => return Some(has),
                Ok(_) => break,
                Err(_) => {}
            }
        }
        None
    }

    /// Keeps a link to the leader. It never returns.
    pub(crate) async fn run(self: Arc<Self>, dialer: Arc<impl ShardDialer>, sink: Arc<impl DeliverySink>) {
        loop {
            let pause = if self.state.lock().epoch.is_none() { 20 } else { 10 };
            tokio::select! {
                () = self.serve(dialer.clone(), &*sink) => {}
                never = self.report_members() => match never {},
            }
            self.state.lock().link = None;
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Opens one link and serves it until it breaks or the epoch changes.
    async fn serve(&self, dialer: Arc<impl ShardDialer>, sink: &impl DeliverySink) {
        let (epoch, stale) = {
            let mut state = self.state.lock();
            let Some(epoch) = state.epoch else { return };
            state.search.get_or_insert_with(Search::new);
            (epoch, state.stale.clone())
        };
        // The sessions follow one by one: together they could exceed the limit of a frame.
        let attach = ToShard::Attach { shard: self.shard, node: self.node, epoch, sessions: Vec::new() };
        let link = tokio::select! {
            biased;
            () = stale.cancelled() => None,
            never = self.watch_search() => match never {},
            link = dialer.dial(self.shard, attach) => link,
        };
        let Some(link) = link else { return };
        self.state.lock().waiting = None;
        let (flow, answering) = Flow::new(link.to.clone());
        tokio::select! {
            biased;
            () = stale.cancelled() => {}
            () = self.until_stuck() => warn!(shard = self.shard.get(), "no answer from the shard's leader; reopening the link"),
            () = answering => {}
            () = self.receive(link, epoch, flow, sink) => {}
        }
    }

    /// Handles the frames of the leader until the link ends or must be reopened.
    async fn receive(&self, Link { to, mut from }: Link, epoch: NodeEpoch, mut flow: Flow, sink: &impl DeliverySink) {
        let mut intake = Intake::default();
        while let Some(frame) = intake.next(&mut from).await {
            let is_delivery = matches!(frame, FromShard::Deliver { .. } | FromShard::DeliverShared(_));
            if is_delivery && self.format_level.is_at_least(FormatLevel::FLUSHES) {
                flow.report_memory(sink.percent_used(), &to);
            }
            let is_open = match frame {
                FromShard::Qos0 { .. } => {
                    pass_qos0(frame, &mut intake, sink).await;
                    true
                }
                FromShard::Qos0ToMany(message) => {
                    for frame in message.into_frames() {
                        pass_qos0(frame, &mut intake, sink).await;
                    }
                    true
                }
                FromShard::Enqueued { .. } | FromShard::Answer { .. } => {
                    intake.begin_frame().await;
                    self.on_frame(frame, epoch, &to, &flow, sink)
                }
                _ => intake.handle(|| self.on_frame(frame, epoch, &to, &flow, sink)).await,
            };
            if !is_open {
                return;
            }
        }
    }

    /// Logs a long search, and bounds what the node holds during it.
    async fn watch_search(&self) -> Infallible {
        loop {
            self.log_long_search();
            self.state.lock().drop_abandoned_calls();
            tokio::time::sleep(TIDY_INTERVAL).await;
        }
    }

    async fn until_stuck(&self) {
        while !self.is_stuck() {
            sleep_period(STALL_INTERVAL).await;
            self.log_long_search();
        }
    }

    /// Handles a frame of the leader. Returns `false` if the link must be reopened.
    fn on_frame(
        &self,
        frame: FromShard,
        epoch: NodeEpoch,
        link: &LinkSender,
        flow: &Flow,
        sink: &impl DeliverySink,
    ) -> bool {
        match frame {
            FromShard::Attached => self.attached(epoch, link),
            FromShard::Answer { id, outcome } => self.answer(id, outcome),
            FromShard::Enqueued { number, outcome } => return self.enqueued(epoch, number, outcome),
            FromShard::DeliverShared(delivery) => self.deliver_shared(&delivery, sink),
            FromShard::Flush(flush) => flow.begin_flush(flush, sink),
            event => sink.on_shard(event).into_iter().for_each(|again| self.acknowledge(again)),
        }
        true
    }

    /// Logs once per search that the shard is unreachable.
    fn log_long_search(&self) {
        let mut state = self.state.lock();
        let sessions = state.held.len();
        if let Some(search) = state.search.as_mut().filter(|search| !search.logged && search.is_long()) {
            search.logged = true;
            warn!(
                shard = self.shard.get(),
                sessions, "the shard's leader is not found; its durable sessions here get no deliveries"
            );
        }
    }

    /// Returns whether operations have waited without any answer for longer than [`LINK_STALL_TIMEOUT`]. Polled; the first call
    /// with waiting operations starts the timer.
    fn is_stuck(&self) -> bool {
        let mut state = self.state.lock();
        if state.enqueues.is_empty() && state.calls.is_empty() {
            state.waiting = None;
            return false;
        }
        state.waiting.get_or_insert_with(Instant::now).elapsed() > LINK_STALL_TIMEOUT + self.transfer_time
    }

    /// Handles `Attached`: resends everything without an outcome before anything new. Calls go first, so that a claim or a DISCONNECT
    /// does not wait for a full window of messages. The end of a broken connection follows the messages, and so does its will.
    fn attached(&self, epoch: NodeEpoch, link: &LinkSender) {
        let mut state = self.state.lock();
        if state.epoch != Some(epoch) {
            return;
        }
        debug!(
            shard = self.shard.get(),
            enqueues = state.enqueues.len(),
            calls = state.calls.len(),
            "attached to the shard's leader"
        );
        state.link = Some(link.clone());
        if state.search.take().is_some_and(|search| search.logged) {
            info!(shard = self.shard.get(), "the shard's leader is found again");
        }
        let now = Instant::now();
        state.calls.retain(|_, call| call.until.is_none_or(|until| now < until));
        state.calls.values_mut().for_each(|call| call.is_sent = true);
        let calls = state.calls.iter().map(|(id, call)| ToShard::Call { id: *id, operation: call.operation.clone() });
        let late_ends = LateEnds::among(state.calls.values().map(|call| &call.operation));
        let may_wait =
            |call: &ToShard| matches!(call, ToShard::Call { operation, .. } if late_ends.includes(operation));
        let (ends, mut frames): (Vec<_>, Vec<_>) = calls.partition(may_wait);
        frames.extend(state.enqueues.values().map(|(kept, ..)| kept.resend()));
        frames.extend(ends);
        frames.extend(state.held.values().cloned().map(ToShard::Open));
        for frame in frames {
            state.send(|| frame);
        }
        state.members.report_all(link);
    }

    /// Reports the members that wait, each time that the link has room for them.
    async fn report_members(&self) -> Infallible {
        loop {
            let awaited = self.state.lock().members.awaited_window();
            if let Some(window) = awaited {
                // The window of a former link is not relieved while that link has its frames.
                tokio::select! {
                    () = window.relieved() => {}
                    () = self.members_wait.notified() => {}
                }
            } else {
                self.members_wait.notified().await;
            }
            let State { members, link, .. } = &mut *self.state.lock();
            members.report_unsent(link.as_ref());
        }
    }

    /// Resolves a call and restarts the stall timer.
    fn answer(&self, id: u64, outcome: Outcome) {
        let answered = {
            let mut state = self.state.lock();
            state.waiting = None;
            state.calls.remove(&id)
        };
        if let Some(call) = answered {
            reply(call.answer, outcome);
        }
    }

    /// Resolves an `Enqueue`. Returns `false` if the link must be reopened: on a gap, to resend in order, and after its epoch.
    pub(super) fn enqueued(&self, epoch: NodeEpoch, number: u64, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Gap { expected } => {
                debug!(
                    shard = self.shard.get(),
                    number, expected, "enqueues out of order; reopening the link to resend"
                );
                return false;
            }
            // The epoch is over, which the node learns from meta. Whether the message was enqueued before is unknown.
            Outcome::Stale => trace!(shard = self.shard.get(), number, "enqueue of an ended epoch"),
            outcome => {
                let answered = {
                    let mut state = self.state.lock();
                    // The next epoch uses the same numbers.
                    if state.epoch != Some(epoch) {
                        return false;
                    }
                    state.waiting = None;
                    if let Outcome::Enqueued { matched, .. } = outcome {
                        state.note_fan_out(matched);
                    }
                    state.enqueues.remove(&number)
                };
                if let Some((_, answer, _)) = answered {
                    reply(answer, outcome);
                }
            }
        }
        true
    }
}

/// Passes a QoS 0 message to its session, or drops it if such messages have held the link up for too long.
async fn pass_qos0(frame: FromShard, intake: &mut Intake, sink: &impl DeliverySink) {
    if intake.handle_qos0(|| sink.on_shard(frame)).await.is_none() {
        sink.on_overrun();
    }
}

impl Search {
    fn new() -> Self {
        Self { since: Instant::now(), logged: false, tidied: Instant::now() }
    }

    fn is_long(&self) -> bool {
        self.since.elapsed() > UNREACHABLE_AFTER
    }
}

impl State {
    /// Drops the requests of clients and leaders that wait no more, once a second while the shard is unreachable. They got no answer, so
    /// they send them again.
    fn drop_abandoned_calls(&mut self) {
        use Operation::{HasSubscription, Pubrec, Release, Subscribe, Unsubscribe};
        let is_due = |search: &&mut Search| search.is_long() && search.tidied.elapsed() >= TIDY_INTERVAL;
        let Some(search) = self.search.as_mut().filter(is_due) else { return };
        search.tidied = Instant::now();
        self.calls.retain(|_, call| {
            let is_request = matches!(
                call.operation,
                Subscribe { .. } | Unsubscribe { .. } | Pubrec { .. } | Release { .. } | HasSubscription { .. }
            );
            !(is_request && call.answer.is_closed())
        });
    }
}
