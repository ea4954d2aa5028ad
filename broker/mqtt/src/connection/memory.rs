//! A connection charges its buffers to the node's budget, and pauses or ends when the budget is exceeded.
//!
//! A connection is *behind* while more than [`ALLOWANCE`] waits for its client: messages that the client has not read or has no
//! room for, or a packet that it has not finished. Large [`Records`] count in the same way. Publishes that wait for the cluster only pause it, since they are not the
//! client's fault, and neither are messages that wait for acknowledgements which the node does not read.
//!
//! None of this applies to a connection while it has borrowed all that it holds from the [`Overdraft`](crate::budget::Overdraft).

use std::time::Duration;

use tokio::task::coop::has_budget_remaining;
use tokio::time::Instant;

use super::close::Ending;
use super::guard::{Guard, Principal as _};
use super::open::Connection;
use crate::budget::{ALLOWANCE, Backlog, Charge, Records};
use crate::eviction::Footprint;
use crate::session::{Close, REQUESTED_FILTER_BYTES, Sessions};

/// Interval at which a connection that is paused or may be behind looks at the budget. Nothing wakes it when that changes.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Looks in a row at which a connection may be behind while the budget is exceeded.
const PATIENCE: u8 = 2;
/// Times in the life of a connection that its [`PATIENCE`] begins again, because its client has read or uploaded [`ALLOWANCE`] meanwhile:
/// 9 s in all. A durable session gets the same messages at its next connection, so one that is closed before it acknowledges never drains. It
/// ends before [`PACKET_PATIENCE`], so that slow readers leave before publishers that wait for their room.
const GRACE: u8 = 5;
/// Looks in a row at which a large packet may wait for its room, or a small one for its rest, while the budget is exceeded. The beginnings
/// of many packets can fill the budget, and then none gets room until some have left.
const PACKET_PATIENCE: u8 = 20;
/// Bytes of an unfinished packet that a connection may keep for any time. They are not worth a timer.
const FREE_INPUT_BYTES: usize = 1 << 10;

/// The part of a connection in the budget of its node.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) backlog: Backlog,
    /// For its buffers and its unanswered packets.
    charge: Charge,
    /// For its topic aliases and its unreleased packet ids.
    records: Records,
    /// Time of the next look; `None` if there is no reason for one.
    next_look: Option<Instant>,
    /// Looks since the connection has been behind and the budget exceeded, both without a break.
    looks_behind: u8,
    /// Looks since the next packet has waited for its room or its rest.
    looks_at_packet: u8,
    /// Part of [`GRACE`] that is left.
    grace: u8,
    /// True if the overdraft has lent all that the connection held after its last turn.
    has_borrowed: bool,
    /// Bytes that the client has read, or has sent of a large packet, since the first of `looks_behind`.
    progress: u32,
}

impl Memory {
    pub(super) fn new(backlog: Backlog) -> Self {
        let (charge, records) = (backlog.node().charge(0), backlog.records());
        Self {
            charge,
            records,
            backlog,
            next_look: None,
            looks_behind: 0,
            looks_at_packet: 0,
            grace: GRACE,
            has_borrowed: false,
            progress: 0,
        }
    }

    pub(super) fn note_progress(&mut self, bytes: usize) {
        self.progress = self.progress.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Notes that a packet is complete.
    pub(super) fn note_packet(&mut self) {
        self.looks_at_packet = 0;
    }

    /// Returns whether the budget is exceeded, and the connection has not borrowed what it holds.
    fn is_short(&self) -> bool {
        self.backlog.node().is_exceeded() && !self.has_borrowed
    }

    /// Lets the patience begin again if it is over and the client makes progress.
    fn grant_grace(&mut self) {
        if self.looks_behind > PATIENCE && self.progress as usize >= ALLOWANCE && self.grace > 0 {
            (self.looks_behind, self.grace) = (0, self.grace - 1);
        } else if self.looks_behind == 1 {
            // The socket has taken some bytes whether or not the client reads.
            self.progress = 0;
        }
    }

    pub(super) fn next_look(&self) -> Option<Instant> {
        self.next_look
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Returns whether the client is not read until the node holds less. A packet that has its room is read to its end.
    pub(super) fn waits_for_memory(&self) -> bool {
        self.memory.is_short() && self.depends_on_memory()
    }

    /// Counts bytes from the client. Those of a large packet are progress: its room is free when it is complete.
    pub(super) fn note_received(&mut self, bytes: usize) {
        self.context.observer.bytes_received(bytes);
        if self.input.reserved() > 0 {
            self.memory.note_progress(bytes);
        }
    }

    /// Returns whether the client is read only while the node is within its budget.
    fn depends_on_memory(&self) -> bool {
        self.input.needs_room() || (self.replies.bytes() > ALLOWANCE && self.input.reserved() == 0)
    }

    /// Returns the bytes that a SUBSCRIBE or UNSUBSCRIBE of `size` bytes is charged. A small packet is read without room, and can name
    /// thousands of filters.
    ///
    /// # Errors
    /// Ends the connection if that is more than [`ALLOWANCE`] while the budget is exhausted, and it cannot borrow them.
    pub(super) fn admit_request(&self, size: usize, filters: usize) -> Result<usize, Ending> {
        let bytes = size + filters * REQUESTED_FILTER_BYTES;
        let backlog = &self.memory.backlog;
        if bytes > ALLOWANCE && backlog.node().is_exhausted() && !backlog.borrow(self.replies.bytes() + bytes) {
            return Err(Close::MemoryLimit.into());
        }
        Ok(bytes)
    }

    /// Charges what the connection holds after a turn, and gives a large packet its room.
    ///
    /// # Errors
    /// Ends a connection that is behind while the budget is exhausted.
    pub(super) fn charge_memory(&mut self) -> Result<(), Ending> {
        let aliases = self.aliases.as_ref().map_or(0, |aliases| aliases.bytes());
        self.memory.records.set(aliases + self.packet_ids.unreleased_bytes());
        // A write also stalls when the task has used up its turn.
        let is_unread = self.output.stalled().is_some() && has_budget_remaining();
        self.memory.backlog.set_blocked(is_unread || self.deliveries.holds_qos0());
        self.renew_loan();
        let is_behind = self.is_behind();
        // A paused client is not behind, so it would keep the room for as long as its rates make it wait.
        if self.input.needs_room() && !self.memory.is_short() && !self.is_paced() && !self.subscribes_too_fast() {
            self.input.reserve_packet();
            self.memory.looks_at_packet = 0;
        }
        self.memory.charge.set(self.own_bytes() + self.output.copied());
        // It renews the loan a second time, because another thread may have queued a message since the first.
        if !is_behind {
            self.memory.looks_behind = 0;
        } else if self.memory.backlog.node().is_exhausted() && !self.renew_loan() {
            return Err(Close::MemoryLimit.into());
        }
        // The queue of a session grows without a turn while the client acknowledges nothing.
        let may_fall_behind = self.deliveries.has_unacknowledged() || self.input.unfinished() > FREE_INPUT_BYTES;
        // Whatever the budget says now: another thread may exceed it before the connection decides whether to read.
        if self.memory.next_look.is_none() && (is_behind || may_fall_behind || self.depends_on_memory()) {
            self.memory.next_look = Some(Instant::now() + LOOK_EVERY);
        }
        Ok(())
    }

    /// Returns the bytes of the packets that the client has sent and the connection still holds.
    fn own_bytes(&self) -> usize {
        self.input.capacity() + self.replies.bytes() + self.checks.bytes()
    }

    /// Borrows all that the connection holds and the room for its next packet, if the budget is exceeded. Each turn asks again, so a user
    /// that has come first returns a part of the overdraft to later ones. Returns whether it has borrowed.
    fn renew_loan(&mut self) -> bool {
        let backlog = &self.memory.backlog;
        let needed = || self.own_bytes() + self.input.missing_room() + self.output.len() + backlog.bytes();
        if let Some(bytes) = backlog.node().is_exceeded().then(needed).filter(|bytes| *bytes > ALLOWANCE) {
            self.memory.has_borrowed = backlog.renew_loan(bytes);
        } else {
            backlog.repay();
            self.memory.has_borrowed = false;
        }
        self.memory.has_borrowed
    }

    /// Tells an [eviction](crate::eviction) how much memory the connection holds.
    ///
    /// # Errors
    /// Ends a connection that is evicted.
    pub(super) fn update_footprint(&self, footprint: &Footprint) -> Result<(), Ending> {
        let unused = self.input.reserved().saturating_sub(self.input.unfinished());
        // Capped, because each receiver counts a shared payload in full. The budget deals with clients for which more waits.
        let waiting = self.memory.backlog.bytes().min(ALLOWANCE);
        footprint.set_buffers(self.memory.charge.bytes() + waiting, unused);
        // Not in the budget: rules stay for the life of a connection, so a fleet with long lists would exceed it permanently.
        footprint.set_rule_bytes(self.principal.own_bytes());
        Ok(footprint.check()?)
    }

    /// Looks at the budget, if that is due.
    ///
    /// # Errors
    /// Ends a connection that has been behind, or inside one packet, for too long while the budget is exceeded.
    pub(super) fn look_at_memory(&mut self, now: Instant) -> Result<(), Ending> {
        if self.memory.next_look.take_if(|due| *due <= now).is_none() {
            return Ok(());
        }
        // Another connection of its user may have ended since the last turn.
        self.renew_loan();
        let is_short = self.memory.is_short();
        let count = |looks: u8, counts: bool| if counts && is_short { looks + 1 } else { 0 };
        self.memory.looks_behind = count(self.memory.looks_behind, self.is_behind());
        self.memory.grant_grace();
        self.memory.looks_at_packet = count(self.memory.looks_at_packet, self.waits_inside_packet());
        if self.memory.looks_behind > PATIENCE || self.memory.looks_at_packet > PACKET_PATIENCE {
            return Err(Close::MemoryLimit.into());
        }
        Ok(())
    }

    /// Returns whether a large packet waits for its room, or a small one for its client.
    fn waits_inside_packet(&self) -> bool {
        self.input.needs_room()
            || ((FREE_INPUT_BYTES + 1..ALLOWANCE).contains(&self.input.unfinished()) && self.is_readable())
    }

    fn is_behind(&self) -> bool {
        let is_excused = self.waits_for_memory() && self.output.stalled().is_none();
        (self.memory.backlog.bytes() + self.output.len() > ALLOWANCE && !is_excused)
            || (self.input.reserved() > 0 && self.is_readable())
    }
}
