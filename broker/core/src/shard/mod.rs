//! State machine of a shard: sessions and shared subscriptions, with their inboxes (docs/design/replication.md).
//!
//! Deterministic: the same entries give the same state on every replica. Shard time is part of the entry, rows are
//! written through [`Rows`](crate::rows::Rows), and the work that an entry causes for the leader is collected in
//! [`ShardState::take_effects`].
//!
//! ```text
//!  Entry{time, operations} --apply--> Outcome per operation   (to the proposer)
//!                              |----> rows                    (stored with the applied index)
//!                              '----> effects                 (the leader delivers, closes, publishes routes and wills)
//! ```

mod acknowledge;
mod awaiting;
mod bodies;
mod claim;
mod command;
mod enqueue;
mod keys;
mod popular;
mod quota;
mod rare;
mod recover;
mod restore;
mod session;
mod share;
mod slots;
mod state;
mod sweep;
mod timers;
mod unreleased;
mod users;
mod view;
mod wills;
mod work;

pub use crate::subscriptions::Options;
pub use acknowledge::REPEATED_QOS2;
pub use awaiting::{BOUNDED_OVERLAP, COMMON_NOTES};
pub use bodies::{Body, Expired};
pub use claim::{CYCLING_OWNERS, ORDERED_CLAIMS, OWNER_CYCLE, WITHDRAWN_SESSIONS};
pub use command::{
    Claim, Claimed, End, Enqueue, Entry, Join, Once, Operation, Outcome, Publication, SenderSeq, Subscribed,
    Subscription, WantRetained, Will,
};
pub use enqueue::{FINAL_REFUSALS, Qos0Receivers};
pub use quota::{BOUNDED_FILTERS, CHARGED_MEMBERS, CHARGED_SHARES, GUARANTEED, QueueLimits};
pub use session::{Counters, Holder, Inbox, Limits, Profile, Session, SessionId, Slot};
pub use share::{Member, Share, ShareId};
pub use state::{Effect, ShardState};
pub use sweep::{BOUNDED_ENTRIES, SWEPT_KEYS, SWEPT_MEMBERS, SWEPT_SUBSCRIPTIONS};
pub use unreleased::PAGED_PACKET_IDS;
pub use users::{QuotaUse, USER_QUOTAS};
pub use wills::GROUPED_WILLS;
pub use work::{ENTRY_WORK, FILTERS_PER_OPERATION};

#[cfg(test)]
mod format;
#[cfg(test)]
mod tests;
