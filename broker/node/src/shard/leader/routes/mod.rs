//! Routes of a shard in the meta group: published by the shard's leader, and confirmed when every node that may hold a
//! lease has applied them (docs/clustering.md#routes).
//!
//! A SUBACK is sent when each of its filters is confirmed. Changes are numbered: the term in the upper 32 bits, then a
//! count. Meta refuses lower numbers than the newest, so a late change of a former leader, or of this leader before it
//! began again in the same term, cannot undo a newer one. A filter is confirmed by its newest change only. From the
//! moment that the removal of its route is proposed it is not confirmed, so a new subscription waits until the route
//! is back.

mod published;
mod waitlist;

use std::collections::BTreeSet;
use std::sync::Arc;

use covey_codec::QoS;
use covey_core::meta::Command;
use covey_core::shard::ShardState;
use covey_core::subscriptions::route_bytes;
use covey_types::{Knob, OwnerEpoch, ShardId};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};

use self::published::Published;
use self::waitlist::Waitlist;
use super::context::LeaderContext;
use crate::channel::reply;
use crate::state::MetaReplica;

pub(super) use self::waitlist::Waiting;

/// Filters with their highest QoS; `None` removes the route.
type Changes = Vec<(Box<str>, Option<QoS>)>;

/// Charged bytes of routes from which a change is full: about 500 short filters. While a node applies a change, it routes no publish.
const MAX_CHANGE_BYTES: Knob<u64> = Knob::new(512 << 10, 1);

/// A completed step of publishing.
pub(super) enum Step {
    /// The fence is committed, and meta is applied here up to it.
    Fenced,
    /// The change is committed and applied here.
    Published { removed: Vec<Box<str>> },
    /// Every node that may hold a lease has applied the fence or the change with that number.
    Confirmed { order: u64, added: Vec<Box<str>> },
    /// Meta knows a later leader: this node must stop leading.
    Refused,
}

/// Routes of one term.
pub(super) struct Routes {
    /// Number of the shard.
    shard: ShardId,
    /// Access to meta.
    context: Arc<dyn LeaderContext>,
    /// Routes in meta once the change in progress is committed, including those of former leaders.
    published: Published,
    /// Filter from which on the routes of former leaders are still to be compared with the subscriptions; `None` before the fence and
    /// after the last one.
    uncompared: Option<Box<str>>,
    /// Filters whose route may differ from `published`.
    dirty: BTreeSet<Box<str>>,
    /// Those that were dirty when the present round of changes began. Later ones wait for the next round, so that every filter gets
    /// its turn, and routes are removed as fast as they are added.
    round: BTreeSet<Box<str>>,
    /// SUBSCRIBEs that wait for confirmations.
    waiting: Waitlist,
    /// True while the fence or a change is proposed; only one is at a time.
    publishing: bool,
    /// True when the fence is committed.
    serving: bool,
    /// Commits and confirmations in progress.
    steps: FuturesUnordered<BoxFuture<'static, Step>>,
}

impl Routes {
    /// Starts a term by proposing the fence: changes of former leaders are refused after it. `last` is the highest
    /// number that this process has used for the shard, since its changes of before may still arrive in the same term.
    pub(super) fn new(
        shard: ShardId,
        term: u64,
        last: u64,
        meta: Arc<MetaReplica>,
        context: Arc<dyn LeaderContext>,
    ) -> Self {
        let order = (term << 32).max(last + 1);
        let steps: FuturesUnordered<BoxFuture<'static, Step>> = FuturesUnordered::new();
        let fence = context.propose_meta(Command::FenceShard { shard, order });
        steps.push(Box::pin(async move { fence.await.map_or(Step::Refused, |_| Step::Fenced) }));
        Self {
            shard,
            context,
            published: Published::new(shard, order, meta),
            uncompared: None,
            dirty: BTreeSet::new(),
            round: BTreeSet::new(),
            waiting: Waitlist::default(),
            publishing: true,
            serving: false,
            steps,
        }
    }

    /// Returns the highest number used so far.
    pub(super) fn order(&self) -> u64 {
        self.published.order()
    }

    /// Returns whether the fence is committed, so that operations are accepted.
    pub(super) fn is_serving(&self) -> bool {
        self.serving
    }

    /// Returns the next completed step; pending while none is in progress.
    pub(super) async fn next(&mut self) -> Step {
        match self.steps.next().await {
            Some(step) => step,
            None => std::future::pending().await,
        }
    }

    /// Notes that the filter's highest QoS may have changed.
    pub(super) fn touch(&mut self, filter: Box<str>, state: &ShardState) {
        self.wake_if_confirmed(&filter, state);
        // A subscription that has come and gone leaves nothing behind while meta is slow.
        if self.is_as_published(&filter, state) {
            self.dirty.remove(&filter);
            self.round.remove(&filter);
        } else {
            self.mark(filter);
        }
    }

    fn mark(&mut self, filter: Box<str>) {
        if !self.round.contains(&filter) {
            self.dirty.insert(filter);
        }
    }

    fn wake_if_confirmed(&mut self, filter: &str, state: &ShardState) {
        self.waiting.wake_if(filter, || self.published.is_confirmed(filter, state));
    }

    fn is_as_published(&self, filter: &str, state: &ShardState) -> bool {
        state.route_qos(filter) == self.published.qos(filter)
    }

    /// Adds a waiting SUBSCRIBE; [`ready`](Self::ready) returns it when its filters are confirmed.
    pub(super) fn wait(&mut self, waiting: Waiting) {
        self.waiting.push(waiting);
    }

    /// Ends the wait of a resumed session whose connection has ended. Each further CONNECT would add a copy of its filters.
    pub(super) fn close(&mut self, owner: OwnerEpoch) {
        self.waiting.drop_resumed(owner);
    }

    /// Handles a step. Call [`publish`](Self::publish) and [`ready`](Self::ready) afterwards.
    pub(super) fn on_step(&mut self, step: Step, state: &ShardState) {
        match step {
            Step::Fenced => {
                (self.serving, self.publishing, self.uncompared) = (true, false, Some(Box::default()));
                // Former leaders' routes are confirmed once every leased node has applied meta as of now.
                let index = self.context.meta_applied();
                self.confirm(Vec::new(), std::future::ready(Some(index)));
            }
            Step::Published { removed } => {
                self.publishing = false;
                self.published.on_removed(&removed);
            }
            Step::Confirmed { order, added } => {
                if self.published.on_confirmed(order, &added) {
                    self.waiting.wake_all();
                }
                for filter in &added {
                    self.wake_if_confirmed(filter, state);
                }
            }
            Step::Refused => {}
        }
    }

    /// Proposes routes that differ from meta, unless a change is in progress.
    pub(super) fn publish(&mut self, state: &ShardState) {
        if self.publishing {
            return;
        }
        if let Some(first) = self.uncompared.take() {
            let (differing, next) = self.published.compare(&first, state);
            for filter in differing {
                self.mark(filter);
            }
            self.uncompared = next;
        }
        let changes = self.take_changes(state);
        if changes.is_empty() {
            return;
        }
        let order = self.published.on_proposed(&changes);
        let filters = |has_route| changes.iter().filter(move |(_, qos)| qos.is_some() == has_route);
        let [added, removed]: [Vec<_>; 2] =
            [true, false].map(|has_route| filters(has_route).map(|(filter, _)| filter.clone()).collect());
        let proposed = self.context.propose_meta(Command::Routes { shard: self.shard, order, changes });
        let (published, index) = tokio::sync::oneshot::channel();
        self.publishing = true;
        self.steps.push(Box::pin(async move {
            let Some(index) = proposed.await else { return Step::Refused };
            reply(published, index);
            Step::Published { removed }
        }));
        if !added.is_empty() {
            self.confirm(added, async move { index.await.ok() });
        }
    }

    /// Takes the next routes that differ from meta, as many as fit into one entry.
    fn take_changes(&mut self, state: &ShardState) -> Changes {
        let (mut changes, mut bytes) = (Changes::new(), 0);
        while bytes < MAX_CHANGE_BYTES.get() {
            if self.round.is_empty() {
                std::mem::swap(&mut self.round, &mut self.dirty);
            }
            let Some(filter) = self.round.pop_first() else { break };
            if !self.is_as_published(&filter, state) {
                bytes += route_bytes(&filter);
                let wanted = state.route_qos(&filter);
                changes.push((filter, wanted));
            }
        }
        changes
    }

    /// Waits until every leased node has applied the last change; never completes for a change that meta refused.
    fn confirm(&self, added: Vec<Box<str>>, index: impl Future<Output = Option<u64>> + Send + 'static) {
        let (context, order) = (self.context.clone(), self.order());
        self.steps.push(Box::pin(async move {
            match index.await {
                Some(index) => context.await_route(index).await,
                None => std::future::pending().await,
            }
            Step::Confirmed { order, added }
        }));
    }

    /// Removes and returns what no longer waits, in order for each connection.
    pub(super) fn ready(&mut self, state: &ShardState) -> Vec<Waiting> {
        self.waiting.take_ready(|filter| self.published.is_confirmed(filter, state))
    }

    /// Returns whether [`publish`](Self::publish) or [`ready`](Self::ready) has left work for the next turn.
    pub(super) fn has_postponed(&self) -> bool {
        self.waiting.has_candidates() || (self.uncompared.is_some() && !self.publishing)
    }
}

#[cfg(test)]
mod tests;
