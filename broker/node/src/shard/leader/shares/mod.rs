//! Messages of shared subscriptions on their way to members: each to one connected member with room, in turn.
//!
//! Which member has a message is known here and on the member's node, and is not committed. When a new leader begins, the
//! nodes report what their members have. It waits [`REPORT_TIME`] for that before it hands out messages that the former
//! leader may have handed out; those get DUP.

mod handout;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use covey_core::capacity::Shrink as _;
use covey_core::shard::{Operation, Options, ShardState, Share, ShareId, Slot};
use covey_mqtt::budget::Budget;
use covey_types::{InboxSeq, OwnerEpoch};
use tokio::time::Instant;
use tracing::debug;

use self::handout::{Handout, Reports};
use super::bodies::Wait;
use super::delivery::Output;
use super::flow::Pool;
use super::loads::{Load, Loaded, Unloaded, has_room_for_load};
use crate::shard::link::LinkId;
use crate::shard::wire::{Flush, HeldMember, Item};

/// Time that a new leader leaves the nodes for their reports. They find it within a tenth of that.
const REPORT_TIME: Duration = Duration::from_millis(500);
/// Longest wait for reports, however many links end meanwhile. A link that keeps failing would otherwise stall the shares.
const REPORT_TIME_MAX: Duration = Duration::from_secs(2);
/// Most expired messages of a share that are read in one turn of the leader, and removed by one operation.
const EXPIRED_PER_TURN: usize = 1000;

/// A connection that wants messages of a share. Its report is not kept: it would be out of date by the time of a `Join`.
#[derive(Debug, Clone)]
struct Opened {
    link: LinkId,
    pool: Pool,
    owner: OwnerEpoch,
    window: u16,
}

/// Handing out the messages of all shares, in one term.
#[derive(Debug, Default)]
pub(super) struct Shares {
    handouts: HashMap<ShareId, Handout>,
    /// Shares with new messages or new room.
    due: BTreeSet<ShareId>,
    /// Shares that have reached [`EXPIRED_PER_TURN`], a full link or a missing row, and wait for [`resume`](Self::resume).
    postponed: BTreeSet<ShareId>,
    /// Shares that wait for a load.
    unloaded: Unloaded,
    /// Number from which the due shares are served: that of the first one that got nothing from a full link. So all get its room in turn.
    first: ShareId,
    /// The latest connection that was opened, member or not, by share and client id. A `Leave` and a `Join` of a former connection
    /// may still be on their way. An entry ends with its connection or its link.
    opened: HashMap<Box<str>, HashMap<Box<str>, Opened>>,
    /// From when until when reports are awaited; `None` if none are, or the leader does not serve yet.
    reporting: Option<Range<Instant>>,
}

/// What handing out leads to.
#[derive(Debug, Default)]
pub(super) struct Handed {
    /// Deliveries.
    pub(super) output: Vec<Output>,
    /// Messages that have expired and are to be removed.
    pub(super) expired: BTreeMap<ShareId, Vec<InboxSeq>>,
}

impl Handed {
    /// Returns whether the share has reached [`EXPIRED_PER_TURN`].
    fn is_at_limit(&self, id: ShareId) -> bool {
        self.expired.get(&id).is_some_and(|expired| expired.len() >= EXPIRED_PER_TURN)
    }
}

/// Returns the delivery for a slot over a link, with the DUP flag that is given; `None` if the message has expired, an error if it
/// cannot be read at present. The last argument is the bytes of the share and the client id if the message begins a frame, else 0.
pub(super) trait Read: Fn(LinkId, InboxSeq, &Slot, bool, usize) -> Result<Option<Item>, Wait> {}

impl<F: Fn(LinkId, InboxSeq, &Slot, bool, usize) -> Result<Option<Item>, Wait>> Read for F {}

impl Shares {
    /// Begins a term with the shares that former leaders have served.
    pub(super) fn new(state: &ShardState) -> Self {
        let inherited = |(id, _)| (id, Handout::inherited());
        Self { handouts: state.shares().map(inherited).collect(), ..Self::default() }
    }

    /// Begins or extends the wait for reports, which nodes can send from now on.
    pub(super) fn await_reports(&mut self) {
        let now = Instant::now();
        let began = self.reporting.as_ref().map_or(now, |reporting| reporting.start);
        self.reporting = Some(began..(now + REPORT_TIME).min(began + REPORT_TIME_MAX));
    }

    /// Returns when [`end_reports`](Self::end_reports) is to be called; `None` for never.
    pub(super) fn reports_end(&self) -> Option<Instant> {
        self.reporting.as_ref().map(|reporting| reporting.end)
    }

    /// Hands out from now on what no node has reported.
    pub(super) fn end_reports(&mut self, state: &ShardState) {
        self.reporting = None;
        for (id, handout) in self.handouts.iter_mut().filter(|(_, handout)| handout.awaits != Reports::None) {
            if handout.awaits == Reports::OfAll {
                handout.dup_below = state.share(*id).map_or(InboxSeq::FIRST, |share| share.inbox.next());
            }
            handout.awaits = Reports::None;
            self.due.insert(*id);
        }
    }

    /// Notes that the inbox with that number has changed, if it is one of a share.
    pub(super) fn touch(&mut self, id: ShareId) {
        if self.handouts.contains_key(&id) {
            self.due.insert(id);
        }
    }

    /// Lets a connection take messages, or changes its window. Does nothing if a later connection of the client is known.
    /// If the client is no member, the connection waits for [`on_join`](Self::on_join).
    pub(super) fn open(&mut self, link: LinkId, pool: &Pool, held: HeldMember, state: &ShardState) {
        let clients = self.opened.entry(held.share.clone()).or_default();
        if clients.get(&held.client).is_none_or(|known| known.owner <= held.owner) {
            let opened = Opened { link, pool: pool.clone(), owner: held.owner, window: held.window };
            clients.insert(held.client.clone(), opened);
        }
        self.add_taker(link, pool, held, state);
    }

    /// Lets the open connection of a client take messages of a share that it has joined.
    pub(super) fn on_join(&mut self, share: &str, client: &str, state: &ShardState) {
        let opened = self.opened.get(share).and_then(|clients| clients.get(client));
        let Some(Opened { link, pool, owner, window }) = opened.cloned() else { return };
        let (share, client) = (share.into(), client.into());
        let held = HeldMember { share, client, owner, window, number: None, unacknowledged: BTreeSet::new() };
        self.add_taker(link, &pool, held, state);
    }

    fn add_taker(&mut self, link: LinkId, pool: &Pool, held: HeldMember, state: &ShardState) {
        // A member whose epoch has ended stays in the share until it is swept.
        let is_member = |share: &Share| share.members.get(&held.client).is_some_and(|member| !state.is_gone(member));
        let joined = state.share_of(&held.share).filter(|(_, share)| is_member(share));
        let Some((id, share)) = joined else {
            // Usual if the connection has overtaken its join.
            debug!(
                client_id = &*held.client,
                filter = &*held.share,
                "the session is no member of its shared subscription"
            );
            return;
        };
        self.handouts.entry(id).or_default().open(link, pool, held, id, &share.inbox);
        self.due.insert(id);
    }

    /// Removes a connection from `opened`.
    fn forget(&mut self, share: &str, client: &str, owner: OwnerEpoch) {
        let Some(clients) = self.opened.get_mut(share) else { return };
        if clients.get(client).is_some_and(|opened| opened.owner == owner) {
            clients.remove(client);
            clients.shrink_closely();
        }
        if clients.is_empty() {
            self.opened.remove(share);
            self.opened.shrink_if_sparse();
        }
    }

    /// Ends a connection's part in a share.
    pub(super) fn close(&mut self, share: &str, client: &str, owner: OwnerEpoch, state: &ShardState) {
        self.forget(share, client, owner);
        let Some((id, _)) = state.share_of(share) else { return };
        let Some(handout) = self.handouts.get_mut(&id) else { return };
        if handout.takers.get(client).is_some_and(|taker| taker.owner == owner) {
            handout.remove(client);
            self.due.insert(id);
        }
    }

    /// Ends the part of all connections behind a link that has ended. Their messages go to others after [`REPORT_TIME`],
    /// unless the node is back by then and reports them. While other links keep failing, [`REPORT_TIME_MAX`] can shorten that time.
    pub(super) fn drop_link(&mut self, link: LinkId) {
        self.opened.retain(|_, clients| {
            clients.retain(|_, opened| opened.link != link);
            clients.shrink_closely();
            !clients.is_empty()
        });
        self.opened.shrink_if_sparse();
        let mut had_takers = false;
        for handout in self.handouts.values_mut() {
            let gone = handout.takers.iter().filter(|(_, taker)| taker.link == link);
            let gone: Vec<Arc<str>> = gone.map(|(client, _)| client.clone()).collect();
            if !gone.is_empty() {
                for client in &gone {
                    handout.remove(client);
                }
                handout.awaits = handout.awaits.max(Reports::OfNode);
                had_takers = true;
            }
        }
        if had_takers {
            self.await_reports();
        }
    }

    /// Notes that a member has acknowledged messages. Their removal from the inbox need not be committed.
    pub(super) fn acknowledge(&mut self, id: ShareId, client: &str, sequences: &[InboxSeq]) {
        if let Some(handout) = self.handouts.get_mut(&id) {
            for sequence in sequences {
                handout.acknowledge(client, *sequence);
            }
            self.due.insert(id);
        }
    }

    /// Notes the operations that remove expired messages from inboxes without a connection.
    pub(super) fn on_expired(&mut self, operations: &[Operation]) {
        for operation in operations {
            if let Operation::AcknowledgeShared { share, sequences, .. } = operation
                && let Some(handout) = self.handouts.get_mut(share)
            {
                handout.forget(sequences);
            }
        }
    }

    /// Notes the answer to a flush, if it is that of a member.
    pub(super) fn on_flushed(&mut self, flush: &Flush) {
        if let Some(handout) = self.handouts.get_mut(&flush.inbox) {
            handout.on_flushed(flush);
            self.due.insert(flush.inbox);
        }
    }

    /// Returns whether a connection of the client takes messages of the share.
    pub(super) fn is_connected(&self, id: ShareId, client: &str) -> bool {
        self.handouts.get(&id).is_some_and(|handout| handout.takers.contains_key(client))
    }

    /// Returns whether no member of the share is connected, and no node may still report one.
    pub(super) fn is_offline(&self, id: ShareId) -> bool {
        self.handouts.get(&id).is_none_or(|handout| handout.takers.is_empty() && handout.awaits == Reports::None)
    }

    /// Returns the member that gets the next QoS 0 message, with its link, owner epoch and options. `None` if none is
    /// connected.
    pub(super) fn next_taker(&mut self, id: ShareId, share: &Share) -> Option<(LinkId, Arc<str>, OwnerEpoch, Options)> {
        let handout = self.handouts.get_mut(&id)?;
        let client = match handout.next_with_room(share) {
            Some(client) => {
                handout.turn.rotate_left(1);
                client
            }
            None => handout.takers.keys().find(|client| share.members.contains_key(&***client))?.clone(),
        };
        let taker = handout.takers.get(&client)?;
        Some((taker.link, client.clone(), taker.owner, share.members.get(&*client)?.options))
    }

    /// Returns whether [`hand_out`](Self::hand_out) has something to do.
    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns whether shares wait for [`resume`](Self::resume).
    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Lets [`hand_out`](Self::hand_out) continue with the shares that it has postponed.
    pub(super) fn resume(&mut self) {
        self.due.append(&mut self.postponed);
    }

    /// Returns whether shares wait for [`select`](Self::select).
    pub(super) fn has_unloaded(&self) -> bool {
        !self.unloaded.is_empty()
    }

    /// Returns a load for the next shares that wait. Those whose members have no link with room for it are postponed.
    pub(super) fn select<'a>(&mut self, state: &ShardState, window_of: impl Fn(LinkId) -> Option<&'a Budget>) -> Load {
        self.unloaded.select(state, |id, planned| {
            let (handout, share) = (self.handouts.get(&id)?, state.share(id)?);
            let room = handout.room(share, planned, |taker| window_of(taker.link).is_some_and(has_room_for_load));
            if room.messages == 0 {
                self.postponed.insert(id);
                return None;
            }
            Some((handout.next_slots(&share.inbox), room))
        })
    }

    /// Lets [`hand_out`](Self::hand_out) continue with the shares of a load.
    pub(super) fn on_loaded(&mut self, loaded: &Loaded) {
        for id in &loaded.inboxes {
            self.unloaded.remove(*id);
            self.touch(*id);
        }
    }

    /// Gives messages to members until there are no more messages or no more room. A share with many expired messages is
    /// postponed. `read` returns the delivery for a slot, as [`item`](super::bodies::item) does.
    pub(super) fn hand_out(&mut self, state: &ShardState, read: impl Read) -> Handed {
        let (mut handed, mut lower, mut next_first) = (Handed::default(), std::mem::take(&mut self.due), None);
        for id in lower.split_off(&self.first).into_iter().chain(lower) {
            let Some(share) = state.share(id) else {
                self.handouts.remove(&id);
                self.handouts.shrink_if_sparse();
                continue;
            };
            let handout = self.handouts.get_mut(&id).filter(|handout| handout.awaits < Reports::OfAll);
            let deliveries = handed.output.len();
            let wait = handout.and_then(|handout| handout.hand_out(id, share, &mut handed, &read));
            if wait == Some(Wait::Load) {
                self.unloaded.push(id, handed.expired.get(&id).map_or(0, Vec::len));
            } else if wait.is_some() || handed.is_at_limit(id) {
                self.postponed.insert(id);
            }
            if wait == Some(Wait::Retry) && next_first.is_none() {
                next_first = Some(if handed.output.len() > deliveries { id + 1 } else { id });
            }
        }
        self.first = next_first.unwrap_or(self.first);
        handed
    }
}

#[cfg(test)]
mod tests;
