//! How many retained messages the memory of all queues and the quota of a user allow for a session.
//!
//! A slow client would otherwise fill them, so that other sessions miss live messages, and the shard refuses retained ones.

use covey_core::shard::{GUARANTEED, QueueLimits, QuotaUse, Session, SessionId, ShardState};

use super::{Leader, MESSAGE_BYTES, Size, Term};

/// Most retained messages that wait to be sent to a client while memory is short.
const MAX_UNSENT: usize = 64;

/// Room for further retained messages of a session. The last message may exceed its bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Allowance(Size);

impl Allowance {
    /// Returns whether another message may follow those that are `taken`.
    pub(super) fn has_room_after(self, taken: Size) -> bool {
        taken.messages < self.0.messages && taken.bytes < self.0.bytes
    }
}

/// How much is left of the memory of all queues, with the number of retained messages that a shard may still queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Supply {
    Plenty(usize),
    /// Backlogs are near their limit or beyond it.
    Short(usize),
    /// Half of the reserve for the queues of clients that keep up is used.
    Exhausted,
    /// The volume is nearly full, and each session stores its own copies.
    NoSpace,
}

impl Supply {
    /// `used` and `reserve` are bytes of the shard.
    fn of(limits: QueueLimits, used: u64, reserve: u64) -> Self {
        let free = limits.all.saturating_sub(used + reserve / 2);
        match usize::try_from(free).unwrap_or(usize::MAX) / MESSAGE_BYTES {
            0 => Self::Exhausted,
            room if used < limits.backlogs / 8 * 7 => Self::Plenty(room),
            room => Self::Short(room),
        }
    }
}

/// Returns the bytes that retained messages may still take of a quota: up to its half, and beyond that half of what makes an
/// inbox a backlog. The other half is for live messages. `queued` and `proposed` are bytes of that inbox.
fn room_in_quota(quota: QuotaUse, queued: u64, proposed: u64) -> u64 {
    let left = |limit: u64| limit.saturating_sub(quota.used + proposed);
    left(quota.quota / 2)
        .max(left(quota.quota).min(quota.backlog_bytes().div_ceil(2).saturating_sub(queued + proposed)))
}

impl Leader {
    /// Returns the allowance of a session; `None` if it awaits no retained messages.
    pub(super) fn allowance(&self, term: &Term, state: &ShardState, id: SessionId) -> Option<Allowance> {
        let session = state.session(id)?;
        let reader = term.readings.readers.get(&session.profile.client)?;
        let has_taken_all =
            || term.deliveries.link_of(id).is_some() && term.deliveries.has_sent(id, session, reader.committed_before);
        let messages = match self.supply(term, state, session) {
            Supply::Plenty(room) => room,
            Supply::Short(room) if has_taken_all() => room.min(MAX_UNSENT.saturating_sub(reader.proposed.messages)),
            Supply::Short(_) | Supply::NoSpace => 0,
            // The other half is for live messages.
            Supply::Exhausted => (GUARANTEED / 2).saturating_sub(session.inbox.len() + reader.proposed.messages),
        };
        let room = |quota| room_in_quota(quota, session.inbox.bytes(), reader.proposed.bytes);
        Some(Allowance(Size { messages, bytes: state.quota_use(id).map_or(u64::MAX, room) }))
    }

    /// Returns what is left of the memory of all queues once the proposed slices and limits are applied.
    fn supply(&self, term: &Term, state: &ShardState, session: &Session) -> Supply {
        if !self.usage.has_space_for_client(self.shard, session.profile.holder.map(|holder| holder.node)) {
            return Supply::NoSpace;
        }
        let used = state.index_bytes() + term.readings.proposed_index_bytes();
        let supply = |limits| Supply::of(limits, used, self.memory.queue_reserve());
        term.limits.queues.map_or(Supply::Plenty(usize::MAX), supply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_supply_of_a_shard_depends_on_what_is_free_and_not_on_what_it_holds() {
        const MIB: u64 = 1 << 20;
        let supply = |backlogs, all, used| {
            Supply::of(QueueLimits { backlogs: backlogs * MIB, all: all * MIB }, used * MIB, 4 * MIB)
        };
        assert_eq!([supply(28, 32, 24), supply(28, 32, 25)], [Supply::Plenty(6 << 13), Supply::Short(5 << 13)]);
        for used in [1, 60] {
            assert_eq!(
                [supply(0, used + 3, used), supply(0, used + 2, used)],
                [Supply::Short(1 << 13), Supply::Exhausted]
            );
        }
    }
}
