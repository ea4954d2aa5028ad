//! The requests that wait for the confirmation of their routes.
//!
//! Invariants: the requests of a connection leave in order. A node repeats only what has no answer, so a SUBSCRIBE that was overtaken
//! would be applied again after the UNSUBSCRIBE behind it. A connection is either a candidate or blocked by one filter, so the work of
//! a turn does not grow with the number of requests that keep waiting.

use std::collections::{BTreeSet, HashMap, VecDeque};

use covey_core::capacity::Shrink as _;
use covey_core::shard::Outcome;
use covey_types::{Knob, OwnerEpoch};

use crate::shard::link::LinkId;

/// Filters from which no further request is examined in one step. Each may begin a search for retained messages, and all clients of a
/// dead node get their confirmation at once.
const READY_FILTERS: Knob = Knob::new(1024, 1);

/// A SUBSCRIBE, an UNSUBSCRIBE or a resumed session that waits until its filters are confirmed.
#[derive(Debug)]
pub(in crate::shard::leader) struct Waiting {
    /// Owner epoch of the connection.
    pub(in crate::shard::leader) owner: OwnerEpoch,
    /// Filters that must be confirmed.
    pub(in crate::shard::leader) filters: Vec<Box<str>>,
    /// Answer to send then: link, call id and outcome.
    pub(in crate::shard::leader) answer: Option<(LinkId, u64, Outcome)>,
    /// Client id, and the filters of its subscriptions to which retained messages are sent then.
    pub(in crate::shard::leader) retained: (Box<str>, Vec<Box<str>>),
}

/// The waiting requests of one term.
#[derive(Debug, Default)]
pub(super) struct Waitlist {
    /// Requests by connection; no queue is empty. Members of shares have the owner epoch of their own shard, so two
    /// connections can have the same key. One then waits for the other.
    queues: HashMap<OwnerEpoch, Queue>,
    /// Connections whose first request may be ready, in turn. Some may have been dropped or blocked since.
    candidates: VecDeque<OwnerEpoch>,
    /// The other connections, by the filter for which their first request waits; no set is empty.
    blocked: HashMap<Box<str>, BTreeSet<OwnerEpoch>>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Oldest first.
    requests: VecDeque<Waiting>,
    /// Position of the filter that blocks the first request; `None` for a candidate.
    blocked_by: Option<usize>,
}

impl Waitlist {
    /// Adds a request behind those of its connection.
    pub(super) fn push(&mut self, waiting: Waiting) {
        let requests = &mut self.queues.entry(waiting.owner).or_default().requests;
        if requests.is_empty() {
            requests.reserve_exact(1);
            self.candidates.push_back(waiting.owner);
        }
        requests.push_back(waiting);
    }

    /// Makes the connections that the filter blocks candidates, if there are any and `is_confirmed` returns true.
    pub(super) fn wake_if(&mut self, filter: &str, is_confirmed: impl FnOnce() -> bool) {
        if self.blocked.contains_key(filter) && is_confirmed() {
            let owners = self.blocked.remove(filter);
            self.wake(owners.into_iter().flatten());
        }
    }

    /// Makes all connections candidates.
    pub(super) fn wake_all(&mut self) {
        let blocked = std::mem::take(&mut self.blocked);
        self.wake(blocked.into_values().flatten());
    }

    fn wake(&mut self, owners: impl Iterator<Item = OwnerEpoch>) {
        for owner in owners {
            self.queues.entry(owner).and_modify(|queue| queue.blocked_by = None);
            self.candidates.push_back(owner);
        }
    }

    /// Drops the requests of a connection that have no answer to send.
    pub(super) fn drop_resumed(&mut self, owner: OwnerEpoch) {
        let Some(Queue { requests, blocked_by }) = self.queues.remove(&owner) else { return };
        if let Some(filter) = blocked_by.and_then(|position| requests.front()?.filters.get(position))
            && let Some(owners) = self.blocked.get_mut(filter)
            && owners.remove(&owner)
            && owners.is_empty()
        {
            self.blocked.remove(filter);
        }
        for waiting in requests.into_iter().filter(|waiting| waiting.answer.is_some()) {
            self.push(waiting);
        }
    }

    /// Removes and returns the requests whose filters are all confirmed. It stops once it has examined [`READY_FILTERS`].
    pub(super) fn take_ready(&mut self, is_confirmed: impl Fn(&str) -> bool) -> Vec<Waiting> {
        let (mut ready, mut examined) = (Vec::new(), 0);
        while examined < READY_FILTERS.get()
            && let Some(owner) = self.candidates.pop_front()
        {
            let Some(queue) = self.queues.get_mut(&owner).filter(|queue| queue.blocked_by.is_none()) else { continue };
            let filters = queue.requests.front().map_or(&[][..], |first| &first.filters);
            if let Some((position, filter)) = filters.iter().enumerate().find(|(_, filter)| !is_confirmed(filter)) {
                examined += position + 1;
                self.blocked.entry(filter.clone()).or_default().insert(owner);
                queue.blocked_by = Some(position);
                continue;
            }
            examined += filters.len().max(1);
            ready.extend(queue.requests.pop_front());
            if queue.requests.is_empty() {
                self.queues.remove(&owner);
            } else {
                self.candidates.push_back(owner);
            }
        }
        self.queues.shrink_if_sparse();
        self.candidates.shrink_if_sparse();
        self.blocked.shrink_if_sparse();
        ready
    }

    /// Returns whether [`take_ready`](Self::take_ready) may return more.
    pub(super) fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the call ids of the requests that a scan of the whole list would answer, and removes those.
    fn scan(list: &mut Vec<(u64, Vec<u8>, Option<u64>)>, confirmed: &BTreeSet<u8>) -> BTreeSet<Option<u64>> {
        let mut blocked = BTreeSet::new();
        let ready = list.extract_if(.., |(owner, filters, _)| {
            let is_ready = !blocked.contains(owner) && filters.iter().all(|filter| confirmed.contains(filter));
            blocked.extend((!is_ready).then_some(*owner));
            is_ready
        });
        ready.map(|(.., id)| id).collect()
    }

    proptest! {
        #[test]
        fn it_answers_what_a_scan_of_all_requests_answers_and_keeps_nothing_else(
            steps in prop::collection::vec((0_u8..6, 1_u64..4, prop::collection::vec(0_u8..4, 0..3)), 0..60)
        ) {
            let (mut waitlist, mut list, mut confirmed) = (Waitlist::default(), Vec::new(), BTreeSet::new());
            for (id, (step, number, filters)) in (0..).zip(steps) {
                let (owner, id) = (OwnerEpoch::new(number), (step > 0).then_some(id));
                match step {
                    0 | 1 => {
                        let texts = filters.iter().map(|filter| filter.to_string().into()).collect();
                        let answer = id.map(|id| (0, id, Outcome::Done));
                        waitlist.push(Waiting { owner, filters: texts, answer, retained: Default::default() });
                        list.push((number, filters, id));
                    }
                    2 => for filter in filters {
                        confirmed.insert(filter);
                        waitlist.wake_if(&filter.to_string(), || true);
                    },
                    3 => confirmed.retain(|filter| !filters.contains(filter)),
                    4 => {
                        waitlist.drop_resumed(owner);
                        list.retain(|(other, _, id)| *other != number || id.is_some());
                    }
                    _ => {
                        let ready = waitlist.take_ready(|filter| confirmed.contains(&filter.parse().unwrap()));
                        let ids = ready.into_iter().map(|waiting| waiting.answer.map(|(_, id, _)| id));
                        prop_assert_eq!(ids.collect::<BTreeSet<_>>(), scan(&mut list, &confirmed));
                        prop_assert_eq!(waitlist.queues.values().map(|queue| queue.requests.len()).sum::<usize>(), list.len());
                        prop_assert_eq!(waitlist.blocked.values().map(BTreeSet::len).sum::<usize>(), waitlist.queues.len());
                        prop_assert!(waitlist.blocked.values().all(|owners| !owners.is_empty()));
                    }
                }
            }
        }
    }
}
