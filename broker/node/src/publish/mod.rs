//! Publishing: from a message of a client, or a will, to the shards, peers and local sessions that it matches.

mod broadcasts;
mod by_user;
pub(crate) mod message;
mod pending_ack;
pub(crate) mod read_index;
mod receipts;
mod retained;
mod retained_limit;
mod retained_queue;
mod route;
mod will;

pub(crate) use broadcasts::{Broadcasts, Permit};
pub(crate) use by_user::UserSlot;
pub(crate) use pending_ack::PendingAck;
#[cfg(test)]
pub(crate) use receipts::allow_for_receipts;
pub(crate) use retained::{Pace, Reading, RetainedMessages, Writer};
pub(crate) use retained_queue::Job;
pub(crate) use route::{Attempt, Fill, Router, Unrouted};
pub(crate) use will::{DueWill, WillPublisher};
pub use will::{WillAuthor, WillJudge};
