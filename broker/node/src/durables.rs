//! Totals of the durable sessions that this node leads, for metrics: how much they hold, and which of their clients read
//! more slowly than others publish for them.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_core::shard::{Inbox, Limits, Session, SessionId, ShardState};
use covey_types::{GroupId, ShardId};

use crate::clock;
use crate::marks::Marks;
use crate::node::Node;

/// Time after which a connected client that has not acknowledged a message counts as slow.
const SLOW_AFTER: Duration = Duration::from_secs(30);
/// Most sessions and shares of one step, which then takes about 0.1 ms.
const INBOXES_PER_STEP: usize = 256;

/// Totals of durable sessions and shared subscriptions.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Durables {
    /// Sessions with a connection.
    pub online: usize,
    /// Sessions without a connection.
    pub offline: usize,
    /// Sessions with a connection, and shared subscriptions, whose oldest message has waited for more than 30 seconds.
    pub slow: usize,
    /// Subscriptions.
    pub subscriptions: usize,
    /// Messages in inboxes.
    pub queued: usize,
    /// Bytes that they are charged.
    pub queued_bytes: u64,
    /// Fullest inbox, as a fraction of its limit of messages or bytes.
    pub fill_ratio_max: f64,
}

/// Reads the totals at intervals. It remembers the newest message of each shard at each time: an inbox whose oldest
/// message is not newer than one of 30 seconds ago has waited for so long.
#[derive(Debug, Default)]
pub struct DurableTotals {
    marks: BTreeMap<ShardId, Marks>,
}

impl DurableTotals {
    /// Reads the shards that this node leads. Each step locks one shard for a part of its sessions, and returns the totals so far.
    /// Sessions can change between two steps, and none is counted twice.
    pub fn steps<'a>(&mut self, node: &'a Node) -> impl Iterator<Item = Durables> + use<'a> {
        let mut led = Vec::new();
        for (replica, shard) in node.replicas.iter().zip(node.shard_ids()) {
            if node.leads(GroupId::shard(shard)) {
                let newest = replica.state.lock().newest_body();
                let marks = self.marks.entry(shard).or_insert_with(|| Marks::new(SLOW_AFTER));
                led.push((replica, marks.note(clock::now(), newest)));
            } else {
                self.marks.remove(&shard);
            }
        }
        let (mut totals, mut after) = (Durables::default(), 0);
        std::iter::from_fn(move || {
            let (replica, old) = led.last()?;
            // At the end of a shard the cursor returns to 0, for the next one.
            after = totals.add_part(&replica.state.lock(), after, *old).unwrap_or_default();
            led.pop_if(|_| after == 0);
            Some(totals)
        })
    }
}

impl Durables {
    /// Adds the next sessions and shares behind number `after`. Returns the last one, or `None` at the end of the shard.
    fn add_part(&mut self, state: &ShardState, after: SessionId, old: Option<u64>) -> Option<SessionId> {
        let ids = state.inboxes_after(after, INBOXES_PER_STEP);
        for id in &ids {
            if let Some(session) = state.session(*id).filter(|session| session.profile.durable) {
                self.add(session, old);
            } else if let Some(share) = state.share(*id) {
                // The shard state does not record which members are connected, so a share with only offline members counts too.
                self.slow += usize::from(has_old_message(&share.inbox, old));
                self.add_inbox(&share.inbox, share.limits());
            }
        }
        ids.get(INBOXES_PER_STEP - 1).copied()
    }

    /// Adds a session. `old` is the newest message that counts as old.
    fn add(&mut self, session: &Session, old: Option<u64>) {
        let (profile, inbox) = (&session.profile, &session.inbox);
        if profile.holder.is_some() {
            self.online += 1;
            self.slow += usize::from(has_old_message(inbox, old));
        } else {
            self.offline += 1;
        }
        self.subscriptions += profile.subscriptions.len();
        self.add_inbox(inbox, profile.limits);
    }

    /// Adds the messages of a session or a shared subscription.
    fn add_inbox(&mut self, inbox: &Inbox, limits: Limits) {
        self.queued += inbox.len();
        self.queued_bytes += inbox.bytes();
        let messages = u32::try_from(inbox.len()).map_or(1.0, f64::from) / f64::from(limits.messages.max(1));
        #[expect(clippy::cast_precision_loss, reason = "a ratio for people")]
        let bytes = inbox.bytes() as f64 / limits.bytes.max(1) as f64;
        self.fill_ratio_max = self.fill_ratio_max.max(messages).max(bytes);
    }
}

/// Returns whether the inbox has a message that is not newer than `old`.
fn has_old_message(inbox: &Inbox, old: Option<u64>) -> bool {
    inbox.from(inbox.head()).next().is_some_and(|(_, slot)| Some(slot.body) <= old)
}
