//! Claims: a connection opens a session, resumes it or takes it over.
//!
//! Invariant from format level 3 on: a claim is applied at most once. A node sends its claims to a shard in the order of
//! their connection ids, so one that is not above the last is a repetition, or was given up.

use std::collections::BTreeMap;

use covey_types::{ConnectionId, InboxSeq, NodeEpoch, NodeId, OwnerEpoch};

use super::acknowledge::REPEATED_QOS2;
use super::command::{Claim, Claimed, End, Outcome, Will};
use super::session::{Holder, Profile, Session, SessionId};
use super::state::{Effect, ShardState};
use crate::rows::{self, Rows};

/// Format level from which a shard knows the last claim of each node, and [`Operation::Withdraw`](super::Operation::Withdraw).
pub const ORDERED_CLAIMS: u32 = 3;
/// Format level from which a withdrawal removes the session that its claim has created.
pub const WITHDRAWN_SESSIONS: u32 = 22;
/// Format level from which the owner epochs of a session follow the [`OWNER_CYCLE`].
pub const CYCLING_OWNERS: u32 = 23;
/// This many successive owner epochs of one session have different remainders when divided by this number. Each of these connections can
/// therefore have its own packet ids (docs/adr/0100-packet-ids-of-shares.md).
pub const OWNER_CYCLE: u64 = 32;

impl ShardState {
    /// Applies [`Operation::Claim`](super::Operation::Claim).
    pub(super) fn claim(&mut self, claim: Claim, rows: &mut dyn Rows) -> Outcome {
        if self.has_ended(claim.node, claim.epoch) {
            return Outcome::Stale;
        }
        let is_new = self.note_claim(&claim, rows);
        if let Some((id, session)) = self.session_of(&claim.client)
            && session.is_expired(self.header.time)
        {
            self.remove_session(id, rows);
        }
        match self.session_of(&claim.client) {
            Some((_, session)) if session.profile.principal != claim.principal => Outcome::WrongPrincipal,
            Some((_, session)) if session.profile.holder == Some(claim.holder()) => {
                Outcome::Claimed(claimed(session, session.inbox.counters.missed))
            }
            // It would take the session from a later connection, and with Clean Start remove its messages.
            _ if !is_new => Outcome::Stale,
            Some((id, _)) => self.take_over(id, claim, rows),
            None => self.open(claim, None),
        }
    }

    /// Returns the epoch and the connection of the last claim that was applied, by node. Only a claim above it opens a session or
    /// leaves a will.
    pub fn last_claims(&self) -> &BTreeMap<NodeId, (NodeEpoch, ConnectionId)> {
        &self.last_claims
    }

    /// Returns the session that the claim would take from another connection if it were applied now.
    pub fn session_taken_by(&self, claim: &Claim) -> Option<&Session> {
        let (_, session) = self.session_of(&claim.client)?;
        let Profile { principal, holder, .. } = &session.profile;
        let is_valid = *principal == claim.principal && self.is_new(claim) && !self.has_ended(claim.node, claim.epoch);
        (is_valid && holder.is_some_and(|holder| holder != claim.holder())).then_some(session)
    }

    /// Returns whether a claim is above the last one of its node.
    fn is_new(&self, claim: &Claim) -> bool {
        self.last_claims.get(&claim.node).is_none_or(|last| (claim.epoch, claim.connection) > *last)
    }

    /// Records a claim as the last one of its node. Returns `false` if it is not above the last one.
    fn note_claim(&mut self, claim: &Claim, rows: &mut dyn Rows) -> bool {
        if self.format_level < ORDERED_CLAIMS {
            return true;
        }
        let (place, is_new) = ((claim.epoch, claim.connection), self.is_new(claim));
        if is_new {
            self.last_claims.insert(claim.node, place);
            rows.put(rows::key(b'c', &[claim.node.get()]), rows::encode(&place));
        }
        is_new
    }

    /// Applies [`Operation::Withdraw`](super::Operation::Withdraw).
    pub(super) fn withdraw(&mut self, client: Box<str>, holder: Holder, rows: &mut dyn Rows) -> Outcome {
        let profile = self.session_of(&client).map(|(_, session)| &session.profile);
        let Some(profile) = profile.filter(|profile| profile.holder == Some(holder)) else { return Outcome::Stale };
        let keeps_session = profile.present || self.format_level < WITHDRAWN_SESSIONS;
        self.end(&End::of_refused(client, profile.owner, keeps_session), rows)
    }

    /// Claims an existing session: resumes it if it outlasts its connection and Clean Start is 0, else replaces it.
    fn take_over(&mut self, id: SessionId, claim: Claim, rows: &mut dyn Rows) -> Outcome {
        let offline_since = self.sessions.get(&id).and_then(|session| session.profile.offline_since);
        let former = self.sessions.get(&id).map(|session| session.profile.owner);
        self.leave(id, rows);
        // A durable session that was resumed with an expiry of 0 ends with that connection (MQTT 5, 3.1.2.11.2).
        let lasts = |profile: &Profile| profile.durable && (profile.expiry > 0 || self.format_level < REPEATED_QOS2);
        if claim.clean_start || !self.sessions.get(&id).is_some_and(|session| lasts(&session.profile)) {
            self.remove_session(id, rows);
            return self.open(claim, former);
        }
        let owner = self.next_owner(former);
        let Some(session) = self.sessions.get_mut(&id) else { return Outcome::Stale };
        let profile = &mut session.profile;
        profile.owner = owner;
        profile.holder = Some(claim.holder());
        profile.present = true;
        profile.expiry = claim.expiry;
        profile.offline_since = None;
        self.will_bytes -= profile.will.as_deref().map_or(0, Will::bytes);
        self.will_bytes += claim.will.as_ref().map_or(0, Will::bytes);
        profile.will = claim.will.map(Box::new);
        profile.limits = claim.limits;
        let answer = claimed(session, session.inbox.counters.missed);
        session.inbox.counters.missed = 0;
        self.dirty.profiles.insert(id);
        self.dirty.counters.insert(id);
        self.effects.push(Effect::Ready(id));
        self.effects.extend(offline_since.map(|since| Effect::Returned(self.header.time.saturating_sub(since))));
        Outcome::Claimed(answer)
    }

    /// Assigns the owner epoch of a claim. `former` is that of the session which it resumes or replaces.
    fn next_owner(&mut self, former: Option<OwnerEpoch>) -> OwnerEpoch {
        let mut owner = self.header.last_owner.map_or(OwnerEpoch::FIRST, OwnerEpoch::next);
        if let Some(former) = former.filter(|_| self.format_level >= CYCLING_OWNERS) {
            while owner.get() % OWNER_CYCLE != former.next().get() % OWNER_CYCLE {
                owner = owner.next();
            }
        }
        self.header.last_owner = Some(owner);
        owner
    }

    /// Creates a session for the claim. `former` is the owner epoch of the session that it replaces.
    fn open(&mut self, claim: Claim, former: Option<OwnerEpoch>) -> Outcome {
        self.header.last_session += 1;
        let (owner, id) = (self.next_owner(former), self.header.last_session);
        let session = Session::new(Profile {
            holder: Some(claim.holder()),
            client: claim.client,
            principal: claim.principal,
            owner,
            present: false,
            durable: claim.expiry > 0,
            expiry: claim.expiry,
            offline_since: None,
            will: claim.will.map(Box::new),
            limits: claim.limits,
            subscriptions: BTreeMap::new(),
            dup_below: InboxSeq::FIRST,
            created_by: owner,
            has_inline_filters: false,
        });
        let answer = claimed(&session, 0);
        self.insert_session(id, session);
        self.dirty.profiles.insert(id);
        self.effects.push(Effect::Ready(id));
        Outcome::Claimed(answer)
    }
}

fn claimed(session: &Session, missed: u64) -> Claimed {
    let profile = &session.profile;
    Claimed {
        owner: profile.owner,
        present: profile.present,
        durable: profile.durable,
        filters: if profile.present { profile.subscriptions.keys().cloned().collect() } else { Vec::new() },
        missed,
    }
}
