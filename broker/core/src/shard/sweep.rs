//! Work that is too much for one entry: the queue and the subscriptions of a session that has ended, the sessions and members of a node that is down,
//! and exactly-once keys that have become old.
//!
//! An operation only notes such work, and each entry ends with a bounded part of it. The notes have no rows of their own:
//! slots and subscriptions without a session, and holders and members whose epoch has ended, are recognised when the state is restored.

use std::collections::BTreeMap;

use covey_types::Knob;

use super::session::{Inbox, SessionId};
use super::state::{Effect, ShardState};
use crate::rows::Rows;
use crate::subscriptions::Options;

/// Format level from which the work of an entry is bounded: it is swept, and each subscription has a row of its own.
pub const BOUNDED_ENTRIES: u32 = 4;
/// Format level from which the subscriptions of a session that has ended are swept, if they are many.
pub const SWEPT_SUBSCRIPTIONS: u32 = 6;
/// Format level from which the members of shares on a node that is down are swept, and an entry ends only as many of its
/// sessions as have [`SUBSCRIPTIONS_PER_ENTRY`] together.
pub const SWEPT_MEMBERS: u32 = 11;
/// Format level from which every entry drops old exactly-once keys. Below it only messages with such a key do.
pub const SWEPT_KEYS: u32 = 21;
/// Most keys that one entry sweeps.
const KEYS_PER_ENTRY: Knob = Knob::new(500, 1);
/// Most members that one entry removes from shares.
const MEMBERS_PER_ENTRY: Knob = Knob::new(1000, 1);
/// Most subscriptions that go at once with their session, and that one entry sweeps. It is not below what an entry adds
/// ([`FILTERS_PER_OPERATION`](super::FILTERS_PER_OPERATION)), so the sweep keeps up.
const SUBSCRIPTIONS_PER_ENTRY: Knob = Knob::new(1024, 1);
/// Most slots that one entry removes from discarded inboxes.
const SLOTS_PER_ENTRY: Knob = Knob::new(1000, 1);
/// Most abandoned sessions that one entry ends.
const SESSIONS_PER_ENTRY: Knob = Knob::new(250, 1);

impl ShardState {
    /// Returns whether work is left, so that the leader has to propose another entry.
    pub fn needs_sweep(&self) -> bool {
        !self.discarded.is_empty()
            || !self.discarded_subscriptions.is_empty()
            || !self.abandoned.is_empty()
            || !self.deserted.is_empty()
            || (self.format_level >= SWEPT_KEYS && self.keys.has_old())
    }

    pub(super) fn has_bounded_entries(&self) -> bool {
        self.format_level >= BOUNDED_ENTRIES
    }

    /// Discards the inbox of a session or a share that was removed, and reports its messages.
    pub(super) fn end_inbox(&mut self, id: SessionId, owner: Box<str>, inbox: Inbox) {
        if !inbox.is_empty() {
            self.effects.push(Effect::Discarded(owner, inbox.len() as u64));
        }
        self.discard(id, inbox);
    }

    /// Notes an inbox whose slots are to be deleted.
    pub(super) fn discard(&mut self, id: SessionId, inbox: Inbox) {
        if !inbox.is_empty() {
            self.discarded.insert(id, inbox);
        }
    }

    /// Removes the subscriptions of a session that was removed, or notes them if they are many. `has_inline_filters` tells that they
    /// have no rows of their own, from which a note could be restored.
    pub(super) fn discard_subscriptions(
        &mut self,
        id: SessionId,
        subscriptions: BTreeMap<Box<str>, Options>,
        has_inline_filters: bool,
    ) {
        if subscriptions.len() > SUBSCRIPTIONS_PER_ENTRY.get()
            && self.format_level >= SWEPT_SUBSCRIPTIONS
            && !has_inline_filters
        {
            self.discarded_subscriptions.insert(id, subscriptions);
            return;
        }
        for (filter, options) in subscriptions {
            self.forget_subscription(id, filter, options.qos);
        }
    }

    fn sweep_subscriptions(&mut self) {
        for _ in 0..SUBSCRIPTIONS_PER_ENTRY.get() {
            let Some(mut first) = self.discarded_subscriptions.first_entry() else { return };
            let (id, subscription) = (*first.key(), first.get_mut().pop_first());
            if first.get().is_empty() {
                first.remove();
            }
            if let Some((filter, options)) = subscription {
                self.forget_subscription(id, filter, options.qos);
            }
        }
    }

    /// Notes all sessions whose holder belongs to an epoch that has ended, and all shares with such members.
    pub(super) fn find_abandoned(&mut self) {
        let held = self.sessions.iter().filter_map(|(id, session)| Some((*id, session.profile.holder?)));
        self.abandoned =
            held.filter(|(_, holder)| self.has_ended(holder.node, holder.epoch)).map(|(id, _)| id).collect();
        self.deserted = self.shares.keys().copied().filter(|id| self.gone_members(*id).next().is_some()).collect();
    }

    /// Makes at most `most` abandoned sessions offline, or ends them; fewer if those that end have many subscriptions.
    pub(super) fn end_abandoned(&mut self, most: usize, rows: &mut dyn Rows) {
        let mut subscriptions = 0;
        for _ in 0..most {
            let Some(id) = self.abandoned.pop_first() else { return };
            let ending = self.session(id).filter(|session| session.profile.expiry == 0);
            subscriptions += ending.map_or(0, |session| session.profile.subscriptions.len());
            self.leave(id, rows);
            self.remove_if_over(id, rows);
            if subscriptions >= SUBSCRIPTIONS_PER_ENTRY.get() && self.format_level >= SWEPT_MEMBERS {
                return;
            }
        }
    }

    /// Does as much of the work as one entry may. Below [`BOUNDED_ENTRIES`] it leaves none, because earlier versions cannot read slots
    /// without an inbox.
    pub(super) fn sweep(&mut self, rows: &mut dyn Rows) {
        self.end_abandoned(SESSIONS_PER_ENTRY.get(), rows);
        self.end_memberships(MEMBERS_PER_ENTRY.get(), rows);
        self.sweep_subscriptions();
        if self.format_level >= SWEPT_KEYS {
            self.keys.drop_old(KEYS_PER_ENTRY.get(), self.header.time);
        }
        let mut left = if self.has_bounded_entries() { SLOTS_PER_ENTRY.get() } else { usize::MAX };
        while left > 0
            && let Some((id, mut inbox)) = self.discarded.pop_first()
        {
            let removed = inbox.remove_oldest(left);
            left -= removed.len();
            self.forget_slots(id, removed, rows);
            self.discard(id, inbox);
        }
    }
}
