//! The filters that many sessions of a shard have. Nodes pace the messages that match them (docs/adr/0057-broadcasts.md).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use covey_types::Knob;

use super::state::ShardState;

/// Subscriptions from which on a filter is popular.
const SUBSCRIPTIONS_MIN: Knob<u32> = Knob::new(8, 1);
/// Bytes that a filter counts besides its text.
const FILTER_BYTES: usize = 64;

/// Popular filters by their number of subscriptions, highest first. They are not stored, and no outcome depends on them.
#[derive(Debug, Default)]
pub(super) struct Popular(BTreeSet<(Reverse<u32>, Box<str>)>);

impl Popular {
    /// Notes that the number of subscriptions with a filter has changed.
    pub(super) fn update(&mut self, filter: &str, before: u32, after: u32) {
        if before >= SUBSCRIPTIONS_MIN.get() {
            self.0.remove(&(Reverse(before), filter.into()));
        }
        if after >= SUBSCRIPTIONS_MIN.get() {
            self.0.insert((Reverse(after), filter.into()));
        }
    }
}

impl ShardState {
    /// Returns the most popular filters with their numbers of subscriptions, as far as they fit into `bytes`.
    pub fn popular_filters(&self, mut bytes: usize) -> Vec<(Box<str>, u32)> {
        let candidates = self.popular.0.iter().take(bytes / FILTER_BYTES);
        let fitting = candidates.filter_map(|(Reverse(count), filter)| {
            bytes = bytes.checked_sub(filter.len() + FILTER_BYTES)?;
            Some((filter.clone(), *count))
        });
        fitting.collect()
    }
}
