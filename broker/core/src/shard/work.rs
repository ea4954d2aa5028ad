//! Estimates the work of applying an operation, by which the leader bounds an entry (docs/adr/0038-work-of-an-entry.md).
//!
//! A few bytes can be much work: a message for thousands of sessions, or the end of a session with thousands of subscriptions. A
//! replica applies an entry in one go, with the state locked, on a thread that also serves clients and peers.

use std::collections::BTreeMap;

use covey_codec::QoS;

use super::awaiting::Awaited;
use super::command::{Claim, End, Enqueue, Join, Operation, Publication};
use super::keys::refusals_of;
use super::state::ShardState;
use crate::topic::Name;

/// Work from which an entry takes no further operation. A unit is that of queueing a message for one session: 0.5 to 2 µs.
pub const ENTRY_WORK: usize = 4096;
/// Work of adding or removing a subscription.
const SUBSCRIPTION_WORK: usize = 4;
/// Bytes of filters that are parsed and looked up in one unit of work.
const FILTER_BYTES_PER_WORK: usize = 128;
/// Sessions whose holder is looked at in one unit of work.
const LOOKS_PER_WORK: usize = 16;
/// Unreleased packet ids, or numbers of an exactly-once key, that count as one unit of work.
const IDS_PER_WORK: usize = 64;
/// Levels of filters that a match compares in one unit of work.
const STEPS_PER_WORK: usize = 8;
/// Most filters that an operation should add or remove. Its proposer splits a longer list.
pub const FILTERS_PER_OPERATION: usize = ENTRY_WORK / SUBSCRIPTION_WORK;

impl ShardState {
    /// Estimates the work of applying the operation to this state, in the units of [`ENTRY_WORK`].
    pub fn work(&self, operation: &Operation) -> usize {
        let subscriptions_of = |client| {
            let session = self.session_of(client).map(|(_, session)| session);
            session.map_or(0, |session| filter_work(session.profile.subscriptions.len(), session.filter_bytes))
        };
        1 + match operation {
            Operation::Enqueue(Enqueue { publication, .. }) => {
                // An entry writes the row of a key once, but each of its messages may have another key.
                let numbers = publication.once.as_ref().map_or(0, |once| self.keys.numbers_of(&once.key));
                self.matching_work(publication) + numbers / IDS_PER_WORK
            }
            Operation::Subscribe { subscriptions, .. } => {
                filter_work(subscriptions.len(), subscriptions.iter().map(|one| one.filter.len()).sum())
            }
            Operation::Unsubscribe { filters, .. } => {
                filter_work(filters.len(), filters.iter().map(|one| one.len()).sum())
            }
            // Each of them may end the session. Many subscriptions are swept, but a claim also copies them into its outcome.
            Operation::Claim(Claim { client, .. })
            | Operation::End(End { client, .. })
            | Operation::Expire { client, .. }
            | Operation::Withdraw { client, .. } => subscriptions_of(client),
            Operation::Acknowledge { ranges, .. } => {
                let counts = ranges.iter().map(|(low, high)| high.since(*low).min(ENTRY_WORK as u64) + 1);
                usize::try_from(counts.sum::<u64>()).unwrap_or(ENTRY_WORK)
            }
            Operation::AcknowledgeShared { sequences, .. } | Operation::DropExpired { sequences, .. } => {
                sequences.len()
            }
            // It writes the notes of its subscription again.
            Operation::DeliverRetained { client, filter, messages, .. } => {
                let awaited = self.session_of(client).and_then(|(_, session)| session.awaiting.get(filter));
                messages.len() + awaited.map_or(0, Awaited::bytes) / FILTER_BYTES_PER_WORK
            }
            Operation::Refuse(once) => self.keys.numbers_of(&refusals_of(&once.key)) / IDS_PER_WORK,
            // The first member adds the filter of the share, and the last one removes it.
            Operation::Join(Join { share, .. })
            | Operation::JoinAs(Join { share, .. }, _)
            | Operation::Leave { share, .. } => filter_work(1, share.len()),
            Operation::Dismiss { share, .. } => {
                self.shares.get(share).map_or(0, |share| filter_work(1, share.text().len()))
            }
            Operation::NodeDown { .. } => self.sessions.len() / LOOKS_PER_WORK,
            // The number of keys that they remove is unknown, so they get an entry of their own.
            Operation::ForgetKeys { .. } | Operation::Recover => ENTRY_WORK,
            Operation::BeginQos2 { client, .. } | Operation::Release { client, .. } => {
                self.ids_written_for(client) / IDS_PER_WORK
            }
            Operation::Pubrec { .. }
            | Operation::WillDue { .. }
            | Operation::WillDone { .. }
            | Operation::HasSubscription { .. }
            | Operation::Upgrade { .. }
            | Operation::Sweep
            | Operation::LimitSubscriptions { .. }
            | Operation::LimitQueues(_)
            | Operation::LimitUsers { .. } => 0,
        }
    }

    /// Counts the steps of the match of a message, and the subscriptions that it finds. A retained one that is queued for a connected
    /// session that awaits retained messages is matched again, and each awaited filter is looked up in the result.
    fn matching_work(&self, message: &Publication) -> usize {
        let Ok(name) = Name::borrowed(&message.topic) else { return 0 };
        let (mut matches, mut awaiting) = (0, BTreeMap::new());
        let steps = self.tree.matches(&name, |id, options| {
            matches += 1;
            if message.retained_index.is_some()
                && options.qos > QoS::AtMostOnce
                && let Some(session) = self.sessions.get(id).filter(|session| session.notes_live_copies())
            {
                let bytes = session.filter_bytes + session.awaiting.bytes() + message.topic.len();
                awaiting.insert(*id, session.awaiting.len() + bytes / FILTER_BYTES_PER_WORK);
            }
        });
        let walks = if awaiting.is_empty() { 1 } else { 2 };
        walks * steps / STEPS_PER_WORK + matches + awaiting.values().sum::<usize>()
    }
}

/// Returns the work of adding or removing filters, which have these bytes together.
fn filter_work(count: usize, bytes: usize) -> usize {
    SUBSCRIPTION_WORK * count + bytes / FILTER_BYTES_PER_WORK
}
