//! Acknowledgements of deliveries, and the removal of expired messages.

use covey_types::{InboxSeq, OwnerEpoch};

use super::command::Outcome;
use super::session::{SessionId, Slot, slot_key};
use super::slots::Removed;
use super::state::{Effect, ShardState};
use crate::rows::{self, Rows};

/// Format level from which a shard answers [`Outcome::Qos2Repeated`], and a takeover ends a session whose expiry is 0.
pub const REPEATED_QOS2: u32 = 8;

impl ShardState {
    /// Applies [`Operation::Acknowledge`](super::command::Operation::Acknowledge).
    pub(super) fn acknowledge(
        &mut self,
        client: &str,
        owner: OwnerEpoch,
        ranges: &[(InboxSeq, InboxSeq)],
        rows: &mut dyn Rows,
    ) -> Outcome {
        let Some((id, session)) = self.held(client, owner) else { return Outcome::Stale };
        let removed: Vec<_> = ranges.iter().flat_map(|(low, high)| session.inbox.remove_range(*low, *high)).collect();
        self.forget_slots(id, removed, rows);
        self.effects.push(Effect::Ready(id));
        Outcome::Done
    }

    /// Applies [`Operation::DropExpired`](super::command::Operation::DropExpired).
    pub(super) fn drop_expired(
        &mut self,
        id: SessionId,
        owner: OwnerEpoch,
        sequences: &[InboxSeq],
        rows: &mut dyn Rows,
    ) -> Outcome {
        let Some(session) = self.sessions.get_mut(&id) else { return Outcome::Stale };
        if session.profile.owner != owner || session.profile.holder.is_some() {
            return Outcome::Stale;
        }
        let removed = session.inbox.remove(sequences, |slot| !slot.received);
        self.effects.push(Effect::Expired(removed.len() as u64));
        self.forget_slots(id, removed, rows);
        Outcome::Done
    }

    /// Deletes the rows of slots that were removed from an inbox, and the bodies to which no other slot refers.
    pub(super) fn forget_slots(&mut self, id: SessionId, removed: Removed, rows: &mut dyn Rows) {
        let mut freed = 0;
        for (sequence, slot) in removed {
            rows.delete(slot_key(id, sequence));
            freed += u64::from(slot.size);
            self.slot_bytes -= slot.index_bytes();
            if !slot.received {
                self.bodies.release(&slot, rows);
            }
        }
        self.update_queued_bytes(id, |bytes| bytes - freed);
    }

    /// Applies [`Operation::Pubrec`](super::command::Operation::Pubrec).
    pub(super) fn pubrec(
        &mut self,
        client: &str,
        owner: OwnerEpoch,
        sequence: InboxSeq,
        rows: &mut dyn Rows,
    ) -> Outcome {
        let Some((id, session)) = self.held(client, owner) else { return Outcome::Stale };
        let Some(slot) = session.inbox.set_received(sequence) else { return Outcome::Known(false) };
        if !slot.received {
            self.bodies.release(&slot.summary(), rows);
            rows.put(slot_key(id, sequence), rows::encode(&Slot { received: true, ..slot }));
        }
        Outcome::Known(true)
    }
}
