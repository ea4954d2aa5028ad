//! Rows: what an entry changed is written at its end, and the state is restored from all rows at start.
//!
//! The first byte of a key is the kind of the row, and numbers or a text follow:
//!
//! | Key | Value |
//! |---|---|
//! | `m` | shard time and the last numbers (`Header`) |
//! | `s`, session | who has the session, and its will (`Profile`) |
//! | `u`, session, filter | a subscription, and how far its retained messages have got (`StoredSubscription`) |
//! | `g`, share | text and limits of a shared subscription (`Common`) |
//! | `j`, share, client id | a member of the share (`Member`) |
//! | `n`, session or share | next sequence number of its inbox, and messages that it missed (`Counters`) |
//! | `i`, session or share, sequence number | a message in the inbox (`Slot`) |
//! | `b`, message | the message itself, once for all inboxes (`Body`) |
//! | `q`, session | QoS 2 packet ids that its client has not released (`Receiving`) |
//! | `r`, session, page | further ones, by the high byte of the packet id (`Numbers`) |
//! | `a`, session | subscriptions that await retained messages (`Awaiting`); replaced by `u` |
//! | `y`, session | live copies that are noted for all subscriptions that await retained messages (`LiveIndexes`) |
//! | `w`, number | a will that is due (`Will`) |
//! | `p`, node | the last number that the node sent (`Sender`) |
//! | `c`, node | epoch and connection of the last claim of the node |
//! | `v` | the format level |
//! | `l` | the limit of all subscriptions, in bytes |
//! | `k` | the limits of the index of all queues (`QueueLimits`) |
//! | `x` | the quota of each user, in bytes |
//! | `o`, key | numbers of an exactly-once key that were seen (`Seen`) |
//!
//! Below format level 4 the subscriptions of a session are inline, in its rows `s` and `a`. From level 4 on they move to rows `u` when
//! the session changes the next time.

use std::collections::BTreeSet;

use covey_types::{InboxSeq, NodeId};

use super::awaiting::{Awaited, Awaiting, StoredSubscription};
use super::command::Will;
use super::session::{Counters, Inbox, Profile, Session, SessionId, Slot, subscription_key};
use super::state::{Dirty, Header, Sender, ShardState, matched};
use super::sweep::SWEPT_SUBSCRIPTIONS;
use super::unreleased::{Numbers, Receiving};
use crate::rows::{self, Rows, Unreadable};
use crate::subscriptions::subscription_bytes;

impl ShardState {
    /// Writes the rows of what the entry changed. Slots, bodies, wills and exactly-once state are written where they
    /// change.
    pub(super) fn write_dirty(&mut self, rows: &mut dyn Rows) {
        rows.put(rows::key(b'm', &[]), rows::encode(&self.header));
        self.keys.write_dirty(rows);
        self.pages.write_dirty(rows);
        let dirty = std::mem::take(&mut self.dirty);
        let inline = self.write_subscriptions(dirty.subscriptions, rows);
        for id in dirty.profiles.union(&inline) {
            self.write_profile(*id, rows);
            self.timers.update(*id, self.sessions.get(id).map(Box::as_ref));
        }
        for id in dirty.counters {
            if let Some((inbox, _)) = self.inbox_mut(id) {
                rows.put(rows::key(b'n', &[id]), rows::encode(&inbox.counters));
            }
        }
        for id in dirty.receiving {
            if let Some(session) = self.sessions.get(&id) {
                rows.put(rows::key(b'q', &[id]), rows::encode(&*session.receiving));
            }
        }
        dirty.common_notes.into_iter().for_each(|id| self.write_common_notes(id, rows));
        for node in dirty.senders {
            if let Some(sender) = self.senders.get(&node) {
                rows.put(rows::key(b'p', &[node.get()]), rows::encode(sender));
            }
        }
    }

    /// Writes changed subscriptions that have rows of their own. Returns the sessions of the others.
    fn write_subscriptions(
        &self,
        changed: BTreeSet<(SessionId, Box<str>)>,
        rows: &mut dyn Rows,
    ) -> BTreeSet<SessionId> {
        let mut inline = BTreeSet::new();
        for (id, filter) in changed {
            match self.sessions.get(&id) {
                Some(session) if self.has_bounded_entries() && !session.profile.has_inline_filters => {
                    session.write_subscription(id, &filter, rows);
                }
                None if self.has_bounded_entries() => self.write_discarded_subscription(id, &filter, rows),
                _ => drop(inline.insert(id)),
            }
        }
        inline
    }

    /// Deletes the row of a subscription whose session has ended. One that is still to be swept needs its row, even if the same entry
    /// has added it.
    fn write_discarded_subscription(&self, id: SessionId, filter: &str, rows: &mut dyn Rows) {
        let options = self.discarded_subscriptions.get(&id).and_then(|left| left.get(filter));
        let stored: Option<StoredSubscription> = options.map(|options| (*options, None));
        rows::put_or_delete(rows, subscription_key(id, filter), stored.as_ref());
    }

    fn write_profile(&mut self, id: SessionId, rows: &mut dyn Rows) {
        let writes_inline = !self.has_bounded_entries();
        let Some(session) = self.sessions.get_mut(&id) else { return };
        if session.profile.has_inline_filters {
            rows.delete(rows::key(b'a', &[id]));
        }
        if writes_inline {
            if !session.awaiting.is_empty() {
                rows.put(rows::key(b'a', &[id]), rows::encode(&*session.awaiting));
            }
            session.profile.has_inline_filters = !session.profile.subscriptions.is_empty();
            return rows.put(rows::key(b's', &[id]), rows::encode(&session.profile));
        }
        if std::mem::take(&mut session.profile.has_inline_filters) {
            for filter in session.profile.subscriptions.keys() {
                session.write_subscription(id, filter, rows);
            }
        }
        let subscriptions = std::mem::take(&mut session.profile.subscriptions);
        rows.put(rows::key(b's', &[id]), rows::encode(&session.profile));
        session.profile.subscriptions = subscriptions;
    }

    /// Restores the state from all rows; they must come in key order. Effects are not repeated: a new leader derives
    /// its work from the state.
    ///
    /// # Errors
    /// Returns [`Unreadable`] for a row of an unknown kind, a value that cannot be decoded, or a row of a session that
    /// is missing. From format level 4 on, slots without a session are those that are still to be swept, and from level 6 on such
    /// subscriptions too.
    pub fn restore(stored: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Result<Self, Unreadable> {
        let mut state = Self::default();
        let mut later: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        for (key, value) in stored {
            match key.first() {
                // Sessions and shares first: other rows refer to them.
                Some(b's') => state.restore_session(&key, &value)?,
                Some(b'g') => state.restore_share(&key, &value)?,
                Some(b'b') => {}
                // There may be millions, so they are not kept for later. They count as discarded until their inbox is known.
                Some(b'i') => state.restore_slot(&key, &value)?,
                _ => later.push((key, value)),
            }
        }
        for (id, slots) in std::mem::take(&mut state.discarded) {
            match state.inbox_mut(id) {
                Some((inbox, _)) => *inbox = slots,
                None => state.discard(id, slots),
            }
        }
        for (key, value) in later {
            state.restore_row(&key, &value)?;
        }
        if !state.discarded.is_empty() && !state.has_bounded_entries() {
            return Err(Unreadable { kind: 'i' });
        }
        if !state.discarded_subscriptions.is_empty() && state.format_level < SWEPT_SUBSCRIPTIONS {
            return Err(Unreadable { kind: 'u' });
        }
        state.note_bytes = state.sessions.values().map(|session| session.awaiting.bytes()).sum();
        state.unreleased =
            state.sessions.iter().map(|(id, session)| session.receiving.numbers.len() + state.pages.len_of(*id)).sum();
        state.bodies.finish_restoring();
        state.find_abandoned();
        state.dirty = Dirty::default();
        state.effects.clear();
        Ok(state)
    }

    fn restore_session(&mut self, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        let profile: Profile = rows::decode(b's', value)?;
        let [id] = rows::numbers(key).ok_or(Unreadable { kind: 's' })?;
        for (filter, options) in &profile.subscriptions {
            if let Some(parsed) = matched(filter).map_err(|_| Unreadable { kind: 's' })? {
                self.match_filter(id, &parsed, *options);
            }
        }
        self.insert_session(id, Session::new(profile));
        Ok(())
    }

    fn restore_slot(&mut self, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        let [id, sequence] = rows::numbers(key).ok_or(Unreadable { kind: 'i' })?;
        let slot: Slot = rows::decode(b'i', value)?;
        if !slot.received {
            self.bodies.found(slot.body, slot.size);
        }
        self.slot_bytes += slot.summary().index_bytes();
        self.discarded.entry(id).or_default().put_back(InboxSeq::new(sequence), slot);
        Ok(())
    }

    fn restore_subscription(&mut self, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        let split = |(head, filter)| Some((rows::numbers(head)?, std::str::from_utf8(filter).ok()?));
        let ([id], filter) = key.split_at_checked(9).and_then(split).ok_or(Unreadable { kind: 'u' })?;
        let (options, awaited): StoredSubscription = rows::decode(b'u', value)?;
        if let Some(session) = self.sessions.get_mut(&id) {
            session.profile.subscriptions.insert(filter.into(), options);
            session.filter_bytes += filter.len();
            if let Some((live, after)) = awaited {
                session.awaiting.make_mut().insert(filter.into(), Awaited { live, after });
            }
        } else {
            self.discarded_subscriptions.entry(id).or_default().insert(filter.into(), options);
        }
        self.subscription_bytes += subscription_bytes(filter);
        if let Some(parsed) = matched(filter).map_err(|_| Unreadable { kind: 'u' })? {
            self.match_filter(id, &parsed, options);
        }
        Ok(())
    }

    fn restore_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        let kind = key.first().copied().unwrap_or_default();
        let unreadable = Unreadable { kind: char::from(kind) };
        let one = || rows::numbers::<1>(key).map(|[number]| number).ok_or_else(|| unreadable.clone());
        match kind {
            b'm' => self.header = rows::decode::<Header>(kind, value)?,
            b'p' => {
                self.senders.insert(NodeId::new(one()?), rows::decode::<Sender>(kind, value)?);
            }
            b'c' => {
                self.last_claims.insert(NodeId::new(one()?), rows::decode(kind, value)?);
            }
            b'v' => self.format_level = rows::decode(kind, value)?,
            b'l' => self.subscription_limit = Some(rows::decode(kind, value)?),
            b'k' => self.queue_limits = Some(rows::decode(kind, value)?),
            b'x' => self.set_user_quota(rows::decode(kind, value)?),
            b'w' => {
                let (number, will) = (one()?, rows::decode::<Will>(kind, value)?);
                self.will_bytes += will.bytes();
                self.wills.insert(number, will);
            }
            b'o' => {
                let name = key.get(1..).and_then(|name| std::str::from_utf8(name).ok()).ok_or(unreadable)?;
                self.keys.insert(name.into(), rows::decode(kind, value)?);
            }
            b'n' => {
                let (inbox, _) = self.inbox_mut(one()?).ok_or(unreadable)?;
                inbox.counters = rows::decode::<Counters>(kind, value)?;
            }
            b'u' => self.restore_subscription(key, value)?,
            b'j' => self.restore_member(key, value)?,
            b'q' => *self.session_mut(one()?, kind)?.receiving.make_mut() = rows::decode::<Receiving>(kind, value)?,
            b'r' => {
                let [id, _] = rows::numbers(key).ok_or(unreadable)?;
                self.session_mut(id, kind)?;
                for (packet, number) in rows::decode::<Numbers>(kind, value)? {
                    self.pages.insert(id, packet, number);
                }
            }
            b'a' => *self.session_mut(one()?, kind)?.awaiting.make_mut() = rows::decode::<Awaiting>(kind, value)?,
            b'y' => self.session_mut(one()?, kind)?.awaiting.make_mut().set_common(Some(rows::decode(kind, value)?)),
            _ => return Err(unreadable),
        }
        Ok(())
    }

    fn session_mut(&mut self, id: u64, kind: u8) -> Result<&mut Session, Unreadable> {
        self.sessions.get_mut(&id).map(Box::as_mut).ok_or_else(|| Unreadable { kind: char::from(kind) })
    }
}

impl Inbox {
    /// Appends a restored slot. Rows come in the order of their sequence numbers.
    fn put_back(&mut self, sequence: InboxSeq, slot: Slot) {
        self.bytes += u64::from(slot.size);
        self.slots.push((sequence, slot));
    }
}
