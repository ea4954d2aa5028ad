//! The limit of bytes that this node gives its entries of the retained group.
//!
//! The limit can be below what is stored: an administrator has lowered it, or memory is short (docs/adr/0081-memory-watermark.md). Devices must then
//! still be able to replace their messages.

use covey_core::retained::{RetainedState, Write};

use super::retained_queue::Job;
use crate::state::RetainedReplica;

/// The limits for one batch, in bytes. They stay the same while it is split and proposed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// For an entry with a new topic.
    new_topics: u64,
    /// For any other entry.
    replacements: u64,
}

impl Limits {
    pub(super) fn now(replica: &RetainedReplica) -> Self {
        let RetainedReplica { baseline, limit, .. } = replica;
        Self { new_topics: baseline.cap(*limit), replacements: baseline.wide_cap(*limit) }
    }

    /// Returns the limit for an entry. Writes without a new topic may always use what is stored, so a message can be replaced by one
    /// that is no larger.
    pub(super) fn for_entry(self, writes: &[Write], state: &RetainedState) -> u64 {
        if writes.iter().any(|write| adds_topic(write, state)) {
            self.new_topics
        } else {
            self.replacements.max(state.bytes())
        }
    }

    /// Moves the writes with a new topic to a second batch if they would have the others refused too. They are overtaken then, which
    /// happens only if the batch as a whole does not fit.
    pub(super) fn split(self, batch: Vec<Job>, state: &RetainedState) -> [Vec<Job>; 2] {
        let growth = || batch.iter().map(|job| state.growth(&job.write)).sum::<u64>();
        if self.replacements.max(state.bytes()) == self.new_topics || state.bytes() + growth() <= self.new_topics {
            return [batch, Vec::new()];
        }
        batch.into_iter().partition::<Vec<_>, _>(|job| !adds_topic(&job.write, state)).into()
    }
}

fn adds_topic(write: &Write, state: &RetainedState) -> bool {
    !write.empty && state.index_of(&write.topic).is_none()
}
