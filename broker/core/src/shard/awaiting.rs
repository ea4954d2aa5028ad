//! Subscriptions of a session that await their retained messages, and the notes about their progress.
//!
//! A note has a topic, so it can have 65,535 bytes. Notes are bounded for each copy, for each session and for the shard. Without a note of a live copy, an
//! older retained message that the leader is just reading could follow that copy. Without its position, a subscription gets some of its
//! retained messages again after a change of the connection or the leader.
//!
//! The first is worse. So positions leave half of the room to live copies, and only connected sessions keep live copies.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::command::Publication;
use super::session::{Session, SessionId};
use super::state::ShardState;
use crate::capacity::Shrink as _;
use crate::live_copies::{LiveIndexes, TOPIC_BYTES};
use crate::subscriptions::{Matches, Options};
use crate::topic::Name;

/// Format level from which a live copy is noted for a bounded number of overlapping filters.
pub const BOUNDED_OVERLAP: u32 = 21;
/// Filters for which one live copy is noted, in equal parts for its sessions. Each note writes a row.
const NOTES_PER_COPY: usize = 2048;
/// Least part of a session.
const GUARANTEED_NOTES: usize = 8;
/// Most bytes of the live copies of a session, and of its positions.
const SESSION_BYTES: usize = 1 << 20;
/// Bytes of live copies for which a session has room also when the shard has none.
const GUARANTEED_BYTES: usize = 4 << 10;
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
    /// The part of them that is for positions.
    #[serde(skip)]
    position_bytes: usize,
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

/// The live copy of a retained message.
struct LiveCopy<'a> {
    topic: &'a str,
    /// Its retained index.
    index: u64,
    /// The filters that match it, of the sessions that note it. The tree finds them once, since many sessions can share a long one.
    filters: BTreeSet<String>,
    /// Most filters of one session for which it is noted.
    most_notes: usize,
}

impl Awaited {
    pub(super) fn bytes(&self) -> usize {
        self.live.bytes() + self.position_bytes()
    }

    fn position_bytes(&self) -> usize {
        self.after.as_deref().map_or(0, str::len)
    }
}

impl From<BTreeMap<Box<str>, Awaited>> for Awaiting {
    fn from(filters: BTreeMap<Box<str>, Awaited>) -> Self {
        let sum = |bytes: fn(&Awaited) -> usize| filters.values().map(bytes).sum();
        Self { bytes: sum(Awaited::bytes), position_bytes: sum(Awaited::position_bytes), filters }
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
        self.remove(&filter);
        self.bytes += awaited.bytes();
        self.position_bytes += awaited.position_bytes();
        self.filters.insert(filter, awaited);
    }

    pub(super) fn remove(&mut self, filter: &str) {
        let Some(former) = self.filters.remove(filter) else { return };
        self.filters.shrink_closely();
        self.bytes -= former.bytes();
        self.position_bytes -= former.position_bytes();
    }

    /// Sets the position of a filter. If that takes more than `room` further bytes, it keeps the former one.
    fn set_position(&mut self, filter: &str, topic: &str, room: usize) {
        let Some(awaited) = self.filters.get_mut(filter) else { return };
        let former = awaited.position_bytes();
        if topic.len().saturating_sub(former) <= room {
            awaited.after = Some(topic.into());
            self.bytes = self.bytes - former + topic.len();
            self.position_bytes = self.position_bytes - former + topic.len();
        }
    }

    /// Forgets all live copies, and calls `changed` with each filter that had some.
    fn forget_live_copies(&mut self, mut changed: impl FnMut(&str)) {
        if self.bytes == self.position_bytes {
            return;
        }
        for (filter, awaited) in self.filters.iter_mut().filter(|(_, awaited)| awaited.live.len() > 0) {
            awaited.live = LiveIndexes::default();
            changed(filter);
        }
        self.bytes = self.position_bytes;
    }

    /// Returns the awaited filters for which a live copy is noted, in their order. Either set can have thousands, so it walks the smaller one.
    fn noting<'a>(&self, copy: &'a LiveCopy<'_>) -> Vec<&'a String> {
        if copy.filters.len() <= self.filters.len() {
            copy.filters
                .iter()
                .filter(|filter| self.filters.contains_key(filter.as_str()))
                .take(copy.most_notes)
                .collect()
        } else {
            self.filters.keys().filter_map(|filter| copy.filters.get(&**filter)).take(copy.most_notes).collect()
        }
    }

    /// Notes a live copy for the filters that match, and calls `changed` with each. The oldest copies of a filter go when all live copies
    /// exceed `limit` bytes. With `overhead`, as from format level 7 on, a copy that cannot stay is not noted. The first copy of a filter
    /// needs room for that many bytes besides its topic.
    fn note_live_copy(
        &mut self,
        copy: &LiveCopy<'_>,
        limit: usize,
        overhead: Option<usize>,
        mut changed: impl FnMut(&str),
    ) {
        let LiveCopy { topic, index, .. } = copy;
        for filter in self.noting(copy) {
            let Some(Awaited { live, .. }) = self.filters.get_mut(filter.as_str()) else { continue };
            let others = self.bytes - self.position_bytes - live.bytes();
            // It would be copied and removed again, for each of thousands of filters.
            let overhead = overhead.map(|bytes| if live.len() == 0 { bytes } else { 0 });
            let is_too_large = overhead.is_some_and(|overhead| others + topic.len() + overhead > limit);
            if !is_too_large && live.note(topic, *index) {
                if others + live.bytes() > limit {
                    live.shrink_to(limit.saturating_sub(others) / 2);
                }
                self.bytes = self.position_bytes + others + live.bytes();
                changed(filter);
            }
        }
    }
}

impl Session {
    /// Returns whether the session notes live copies. Without a holder no retained messages are read for it, and what is read after the
    /// next claim is not older than a copy that comes now.
    pub(super) fn notes_live_copies(&self) -> bool {
        self.profile.holder.is_some() && !self.awaiting.is_empty()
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

    /// Returns the most bytes of the notes of the shard.
    fn note_limit(&self) -> usize {
        let limit = self.subscription_limit.and_then(|limit| usize::try_from(limit / PART_OF_LIMIT).ok());
        limit.unwrap_or(usize::MAX)
    }

    /// Notes the topic of the last retained message that a subscription has got, if there is room for it.
    pub(super) fn note_position(&mut self, id: SessionId, filter: &str, topic: &str) {
        let (is_bounded, free) = (self.has_bounded_filters(), (self.note_limit() / 2).saturating_sub(self.note_bytes));
        self.change_awaiting(id, |awaiting| {
            let room = SESSION_BYTES.saturating_sub(awaiting.position_bytes).min(free);
            awaiting.set_position(filter, topic, if is_bounded { room } else { usize::MAX });
        });
    }

    /// Notes a message with the retain flag for those of its sessions that still await retained messages.
    pub(super) fn note_live_copies(&mut self, message: &Publication, matches: &Matches<SessionId>) {
        let Some(index) = message.retained_index else { return };
        let is_noting = |id: &SessionId| self.sessions.get(id).is_some_and(|session| session.notes_live_copies());
        let noting: Vec<SessionId> = matches.iter().map(|(id, _)| *id).filter(is_noting).collect();
        if !noting.is_empty()
            && let Ok(name) = Name::borrowed(&message.topic)
        {
            let filters = self.tree.matching_filters(&name, |id| noting.binary_search(id).is_ok());
            // The tree has each filter as the bytes of its text, so none fails to convert.
            let filters = filters.into_iter().flat_map(String::from_utf8).collect();
            let part = (NOTES_PER_COPY / noting.len()).max(GUARANTEED_NOTES);
            let most_notes = if self.format_level >= BOUNDED_OVERLAP { part } else { usize::MAX };
            let copy = LiveCopy { topic: &message.topic, index, filters, most_notes };
            for id in noting {
                self.note_live_copy(id, &copy);
            }
        }
    }

    fn note_live_copy(&mut self, id: SessionId, copy: &LiveCopy<'_>) {
        let Some(session) = self.sessions.get(&id) else { return };
        let is_bounded = self.has_bounded_filters();
        let limit = if is_bounded {
            let own = session.awaiting.bytes - session.awaiting.position_bytes;
            let free = self.note_limit().saturating_sub(self.note_bytes);
            own.saturating_add(free).clamp(GUARANTEED_BYTES, SESSION_BYTES)
        } else if self.has_bounded_entries() {
            SESSION_BYTES
        } else {
            usize::MAX
        };
        // A note that is removed at once changes no state, except that it gives inline filters their rows. All builds have to do that.
        let overhead = is_bounded.then_some(if session.has_inline_filters { 0 } else { TOPIC_BYTES });
        self.change_notes(id, |awaiting, changed| awaiting.note_live_copy(copy, limit, overhead, changed));
    }

    /// Forgets the live copies of a session that has lost its holder. What is read after the next claim is not older than they are.
    pub(super) fn forget_live_copies(&mut self, id: SessionId) {
        if self.has_bounded_filters() {
            self.change_notes(id, |awaiting, changed| awaiting.forget_live_copies(changed));
        }
    }

    /// Makes a change that names the filters whose rows must be written.
    fn change_notes(&mut self, id: SessionId, change: impl FnOnce(&mut Awaiting, &mut dyn FnMut(&str))) {
        let mut changed = Vec::new();
        self.change_awaiting(id, |awaiting| change(awaiting, &mut |filter| changed.push((id, filter.into()))));
        self.dirty.subscriptions.extend(changed);
    }
}
