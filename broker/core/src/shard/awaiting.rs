//! Subscriptions of a session that await their retained messages, and the notes about their progress.
//!
//! A note has a topic, so it can have 65,535 bytes. Notes are bounded for each session and for the shard. Without a note of a live copy, an
//! older retained message could follow that copy, but only until the leader has applied the newer write. Without its position, a
//! subscription gets some of its retained messages again after a change of the connection or the leader.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::session::SessionId;
use super::state::ShardState;
use crate::live_copies::LiveIndexes;
use crate::subscriptions::Options;
use crate::topic::{Name, SplitName};

/// Most bytes of the notes of a session.
const SESSION_BYTES: usize = 1 << 20;
/// Bytes of notes for which a session has room also when the shard has none.
const GUARANTEED_BYTES: usize = 1 << 10;
/// The notes of a shard may take this part of its limit of subscriptions, in addition to it.
const PART_OF_LIMIT: u64 = 4;

/// Filters whose retained messages are still to come. Below format level 4 this is the value of a row `a`. Encoded as the map.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<Box<str>, Awaited>")]
pub(super) struct Awaiting {
    filters: BTreeMap<Box<str>, Awaited>,
    /// Bytes that the notes are charged.
    #[serde(skip)]
    bytes: usize,
}

/// Progress of the retained messages for one subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Awaited {
    /// Live copies that were delivered meanwhile.
    pub(super) live: LiveIndexes,
    /// Topic of the last retained message that was delivered. A row `a` does not have it.
    #[serde(skip)]
    pub(super) after: Option<Box<str>>,
}

/// Value of a row `u`: the options of a subscription, and the fields of [`Awaited`] while retained messages are to come.
pub(super) type StoredSubscription = (Options, Option<(LiveIndexes, Option<Box<str>>)>);

impl Awaited {
    fn bytes(&self) -> usize {
        self.live.bytes() + self.after.as_deref().map_or(0, str::len)
    }
}

impl From<BTreeMap<Box<str>, Awaited>> for Awaiting {
    fn from(filters: BTreeMap<Box<str>, Awaited>) -> Self {
        Self { bytes: filters.values().map(Awaited::bytes).sum(), filters }
    }
}

impl Awaiting {
    pub(super) fn len(&self) -> usize {
        self.filters.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }

    /// Returns the bytes that the notes are charged.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Box<str>> {
        self.filters.keys()
    }

    pub(super) fn get(&self, filter: &str) -> Option<&Awaited> {
        self.filters.get(filter)
    }

    /// Returns the number of topics with a live copy, over all filters.
    pub(super) fn live_copies(&self) -> usize {
        self.filters.values().map(|awaited| awaited.live.len()).sum()
    }

    pub(super) fn insert(&mut self, filter: Box<str>, awaited: Awaited) {
        self.bytes += awaited.bytes();
        self.bytes -= self.filters.insert(filter, awaited).map_or(0, |former| former.bytes());
    }

    pub(super) fn remove(&mut self, filter: &str) {
        self.bytes -= self.filters.remove(filter).map_or(0, |former| former.bytes());
    }

    /// Sets the position of a filter. If all notes would then have more than `limit` bytes, it keeps the former one.
    pub(super) fn set_position(&mut self, filter: &str, topic: &str, limit: usize) {
        let Some(awaited) = self.filters.get_mut(filter) else { return };
        let bytes = self.bytes - awaited.after.as_deref().map_or(0, str::len) + topic.len();
        if bytes <= limit {
            (awaited.after, self.bytes) = (Some(topic.into()), bytes);
        }
    }

    /// Notes a live copy for each filter that matches, and calls `changed` with it. The oldest copies of a filter go when the notes
    /// exceed `limit`. Without `counts_positions`, as below format level 7, the limit is for live copies alone.
    fn note_live_copy(
        &mut self,
        name: &Name,
        index: u64,
        limit: usize,
        counts_positions: bool,
        mut changed: impl FnMut(&str),
    ) {
        let live_bytes = || self.filters.values().map(|awaited| awaited.live.bytes()).sum::<usize>();
        let uncounted = if counts_positions { 0 } else { self.bytes - live_bytes() };
        let (split, topic) = (SplitName::new(name), name.as_str());
        for (filter, Awaited { live, .. }) in &mut self.filters {
            let others = self.bytes - uncounted - live.bytes();
            // It would be copied and removed again, for each of thousands of filters.
            let is_too_large = counts_positions && others + topic.len() > limit;
            if !is_too_large && split.is_matched_by(filter.as_bytes()) && live.note(topic, index) {
                if others + live.bytes() > limit {
                    live.shrink_to(limit.saturating_sub(others) / 2);
                }
                self.bytes = uncounted + others + live.bytes();
                changed(filter);
            }
        }
    }
}

impl ShardState {
    /// Changes what a session awaits, and counts the notes of the shard. Does nothing for an unknown session.
    pub(super) fn change_awaiting(&mut self, id: SessionId, change: impl FnOnce(&mut Awaiting)) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        self.note_bytes -= session.awaiting.bytes;
        change(&mut session.awaiting);
        self.note_bytes += session.awaiting.bytes;
    }

    /// Returns the most bytes that the notes of a session may have now; `None` below format level 7.
    pub(super) fn note_limit(&self, id: SessionId) -> Option<usize> {
        let own = self.sessions.get(&id).filter(|_| self.has_bounded_filters())?.awaiting.bytes;
        let all = self.subscription_limit.and_then(|limit| usize::try_from(limit / PART_OF_LIMIT).ok());
        let free = all.unwrap_or(usize::MAX).saturating_sub(self.note_bytes);
        Some(own.saturating_add(free).clamp(GUARANTEED_BYTES, SESSION_BYTES))
    }

    /// Notes a live copy of a retained message, for subscriptions that still await their retained messages.
    pub(super) fn note_live_copy(&mut self, id: SessionId, name: &Name, index: u64) {
        // Without a holder no retained messages are read for the session; what is read after the next claim is not
        // older than this message.
        if self.sessions.get(&id).is_none_or(|session| session.profile.holder.is_none() || session.awaiting.is_empty())
        {
            return;
        }
        let earlier_limit = if self.has_bounded_entries() { SESSION_BYTES } else { usize::MAX };
        let (limit, mut changed) = (self.note_limit(id), Vec::new());
        self.change_awaiting(id, |awaiting| {
            let note = |filter: &str| changed.push((id, filter.into()));
            awaiting.note_live_copy(name, index, limit.unwrap_or(earlier_limit), limit.is_some(), note);
        });
        self.dirty.subscriptions.extend(changed);
    }
}
