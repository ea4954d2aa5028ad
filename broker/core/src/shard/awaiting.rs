//! Subscriptions of a session that await their retained messages, and the notes about their progress.
//!
//! A note has a topic, so it can have 65,535 bytes. Notes are bounded for each copy, for each session and for the shard. Without a note of a live copy, an
//! older retained message that the leader is just reading could follow that copy. Without its position, a subscription gets some of its
//! retained messages again after a change of the connection or the leader.
//!
//! The first is worse. So positions leave half of the room to live copies, and only connected sessions keep live copies.
//!
//! Each note writes a row. So a copy that matches many filters of a session gets one *common* note for all of them (docs/adr/0094-common-notes.md).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::command::Publication;
use super::rare::{Rare, Unused};
use super::session::{Session, SessionId};
use super::state::ShardState;
use crate::capacity::Shrink as _;
use crate::live_copies::{LiveIndexes, TOPIC_BYTES};
use crate::rows::{self, Rows};
use crate::subscriptions::{Matches, Options};
use crate::topic::Name;

/// Format level from which a live copy is noted for a bounded number of overlapping filters.
pub const BOUNDED_OVERLAP: u32 = 21;
/// Format level from which a live copy that matches more than eight awaited filters of a session gets a common note.
pub const COMMON_NOTES: u32 = 22;
/// At level 21, filters for which one live copy is noted, in equal parts for its sessions.
const NOTES_PER_COPY: usize = 2048;
/// Least part of a session, and from level 22 on the most filters of a session that get notes of their own.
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
    /// Live copies that are noted for all filters: the value of a row `y`. They stay until no filter is left.
    #[serde(skip)]
    common: Option<Box<LiveIndexes>>,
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
    /// Most filters of one session that are looked for.
    most_filters: usize,
}

/// The room for the live copies of a session.
#[derive(Clone, Copy)]
struct Room {
    /// Most bytes of all of them. Above it the oldest copies of a filter go.
    limit: usize,
    /// From format level 7 on, a copy that cannot stay is not noted. The first copy of a filter needs this many bytes besides its topic.
    overhead: Option<usize>,
}

impl Room {
    /// Notes a copy in `live`, and returns whether that has changed. The other live copies of the session take `others` bytes.
    fn note(self, copy: &LiveCopy<'_>, live: &mut LiveIndexes, others: usize) -> bool {
        // It would be copied and removed again, for each of thousands of filters.
        let overhead = self.overhead.map(|bytes| if live.len() == 0 { bytes } else { 0 });
        let is_too_large = overhead.is_some_and(|overhead| others + copy.topic.len() + overhead > self.limit);
        let is_noted = !is_too_large && live.note(copy.topic, copy.index);
        if is_noted && others + live.bytes() > self.limit {
            live.shrink_to(self.limit.saturating_sub(others) / 2);
        }
        is_noted
    }
}

impl Awaited {
    pub(super) fn bytes(&self) -> usize {
        self.live.bytes() + self.position_bytes()
    }

    fn position_bytes(&self) -> usize {
        self.after.as_deref().map_or(0, str::len)
    }
}

impl Unused for Awaiting {
    const UNUSED: &'static Self = &Self { filters: BTreeMap::new(), common: None, bytes: 0, position_bytes: 0 };
}

impl From<BTreeMap<Box<str>, Awaited>> for Awaiting {
    fn from(filters: BTreeMap<Box<str>, Awaited>) -> Self {
        let sum = |bytes: fn(&Awaited) -> usize| filters.values().map(bytes).sum();
        Self { bytes: sum(Awaited::bytes), position_bytes: sum(Awaited::position_bytes), filters, common: None }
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
        self.filters.values().map(|awaited| &awaited.live).chain(self.common.as_deref()).map(LiveIndexes::len).sum()
    }

    /// Returns whether a live copy with a common note is newer than this retained message. The message of that copy itself passes, since
    /// its filter may be newer than the note.
    pub(super) fn is_replaced(&self, message: &Publication) -> bool {
        self.common.as_ref().is_some_and(|common| common.has_newer(&message.topic, message.retained_index))
    }

    /// Replaces the common notes.
    pub(super) fn set_common(&mut self, common: Option<LiveIndexes>) {
        self.bytes -= self.common.as_deref().map_or(0, LiveIndexes::bytes);
        self.bytes += common.as_ref().map_or(0, LiveIndexes::bytes);
        self.common = common.map(Box::new);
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
        if self.filters.is_empty() {
            self.set_common(None);
        }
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
        self.set_common(None);
        if self.bytes == self.position_bytes {
            return;
        }
        for (filter, awaited) in self.filters.iter_mut().filter(|(_, awaited)| awaited.live.len() > 0) {
            awaited.live = LiveIndexes::default();
            changed(filter);
        }
        self.bytes = self.position_bytes;
    }

    /// Returns the first awaited filters that match a live copy, in their order. Either set can have thousands, so it walks the smaller one.
    fn noting<'a>(&self, copy: &'a LiveCopy<'_>) -> Vec<&'a String> {
        if copy.filters.len() <= self.filters.len() {
            copy.filters
                .iter()
                .filter(|filter| self.filters.contains_key(filter.as_str()))
                .take(copy.most_filters)
                .collect()
        } else {
            self.filters.keys().filter_map(|filter| copy.filters.get(&**filter)).take(copy.most_filters).collect()
        }
    }

    /// Notes a live copy for each of these filters, and calls `changed` with those for which it is new.
    fn note_live_copy(&mut self, copy: &LiveCopy<'_>, filters: &[&String], room: Room, mut changed: impl FnMut(&str)) {
        for filter in filters {
            let Some(Awaited { live, .. }) = self.filters.get_mut(filter.as_str()) else { continue };
            let others = self.bytes - self.position_bytes - live.bytes();
            if room.note(copy, live, others) {
                self.bytes = self.position_bytes + others + live.bytes();
                changed(filter);
            }
        }
    }

    /// Notes a live copy once for all filters.
    fn note_in_common(&mut self, copy: &LiveCopy<'_>, room: Room) {
        let common = self.common.get_or_insert_default();
        let others = self.bytes - self.position_bytes - common.bytes();
        room.note(copy, common, others);
        self.bytes = self.position_bytes + others + common.bytes();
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
        let had_common = session.awaiting.common.is_some();
        self.note_bytes -= session.awaiting.bytes;
        change(session.awaiting.make_mut());
        self.note_bytes += session.awaiting.bytes;
        if had_common && session.awaiting.common.is_none() {
            self.dirty.common_notes.insert(id);
        }
        if session.awaiting.is_empty() {
            session.awaiting = Rare::default();
        }
    }

    /// Does the same for a change that only removes. It allocates nothing for a session that awaits nothing.
    pub(super) fn reduce_awaiting(&mut self, id: SessionId, change: impl FnOnce(&mut Awaiting)) {
        if self.sessions.get(&id).is_some_and(|session| !session.awaiting.is_empty()) {
            self.change_awaiting(id, change);
        }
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
            let most_filters = match self.format_level {
                COMMON_NOTES.. => GUARANTEED_NOTES + 1,
                BOUNDED_OVERLAP => (NOTES_PER_COPY / noting.len()).max(GUARANTEED_NOTES),
                _ => usize::MAX,
            };
            let copy = LiveCopy { topic: &message.topic, index, filters, most_filters };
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
        let overhead = is_bounded.then_some(if session.profile.has_inline_filters { 0 } else { TOPIC_BYTES });
        let (room, filters) = (Room { limit, overhead }, session.awaiting.noting(copy));
        // Common notes outlive their filters, and only a further common one makes them give up their room.
        let most_own = if session.awaiting.common.is_some() { 0 } else { GUARANTEED_NOTES };
        if self.format_level >= COMMON_NOTES && filters.len() > most_own {
            self.change_awaiting(id, |awaiting| awaiting.note_in_common(copy, room));
            self.dirty.common_notes.insert(id);
        } else {
            self.change_notes(id, |awaiting, changed| awaiting.note_live_copy(copy, &filters, room, changed));
        }
    }

    /// Writes the row with the common notes of a session, or deletes it if there are none.
    pub(super) fn write_common_notes(&self, id: SessionId, rows: &mut dyn Rows) {
        let common = self.sessions.get(&id).and_then(|session| session.awaiting.common.as_deref());
        rows::put_or_delete(rows, rows::key(b'y', &[id]), common);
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
