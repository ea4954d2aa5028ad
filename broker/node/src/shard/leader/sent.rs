//! What was sent to earlier connections of a session, for DUP ([MQTT-3.3.1-1]).
//!
//! It is not committed, so a leader knows only what it has sent itself. Of messages that are older than its term it
//! takes all for sent that were queued while an earlier connection was open.

use std::collections::HashMap;

use covey_codec::QoS;
use covey_core::capacity::Shrink as _;
use covey_core::shard::{Session, SessionId, ShardState, Slot};
use covey_types::{InboxSeq, Knob};

/// Sessions that are noted besides twice those that exist.
const SPARE: Knob = Knob::new(1000, 0);

/// Whether an earlier connection was sent a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    /// It was not.
    No,
    /// A former leader may have sent it.
    Perhaps,
    /// This leader has sent it.
    Yes,
}

impl Sent {
    /// Returns whether the client may hold the packet id of the message although this leader has not sent it. Without a PUBREL
    /// it would take the next message with that id for a repetition, and drop it ([MQTT-4.3.3-10]).
    pub(super) fn may_hold_packet_id(self, slot: &Slot) -> bool {
        self == Self::Perhaps && awaits_pubrec(slot)
    }
}

/// Returns whether the message has QoS 2 and its PUBREC is not committed.
pub(super) fn awaits_pubrec(slot: &Slot) -> bool {
    slot.qos == QoS::ExactlyOnce && !slot.received
}

/// What was sent to the sessions in one term.
#[derive(Debug, Default)]
pub(super) struct SentMessages {
    /// Newest message that a former leader may have sent.
    inherited: u64,
    /// Sequence number behind the last message that was sent, by session.
    ends: HashMap<SessionId, InboxSeq>,
}

impl SentMessages {
    /// Begins a term in which nothing was sent. The state has everything that former leaders could send.
    pub(super) fn new(state: &ShardState) -> Self {
        Self { inherited: state.newest_body(), ..Self::default() }
    }

    /// Returns whether an earlier connection of the session was sent the message.
    pub(super) fn before(&self, id: SessionId, session: &Session, sequence: InboxSeq, slot: &Slot) -> Sent {
        if sequence >= session.profile.dup_below || slot.qos == QoS::AtMostOnce {
            Sent::No
        } else if self.has_sent(id, sequence) {
            Sent::Yes
        } else if slot.body <= self.inherited {
            Sent::Perhaps
        } else {
            Sent::No
        }
    }

    /// Returns whether a QoS 2 delivery of the message may have begun on any connection. [`Sent::may_hold_packet_id`] covers only
    /// earlier connections, but a former leader or link may also have sent the message to the current one.
    pub(super) fn may_have_begun(&self, id: SessionId, sequence: InboxSeq, slot: &Slot) -> bool {
        awaits_pubrec(slot) && (slot.body <= self.inherited || self.has_sent(id, sequence))
    }

    /// Returns whether this leader has noted the message as sent to the session.
    fn has_sent(&self, id: SessionId, sequence: InboxSeq) -> bool {
        sequence < self.end(id)
    }

    /// Returns the sequence number behind the last message that this leader has noted as sent to the session.
    pub(super) fn end(&self, id: SessionId) -> InboxSeq {
        self.ends.get(&id).copied().unwrap_or(InboxSeq::FIRST)
    }

    /// Notes that no connection of the session was sent the messages from `first` on in this term.
    pub(super) fn take_back(&mut self, id: SessionId, first: InboxSeq) {
        if let Some(end) = self.ends.get_mut(&id) {
            *end = first.min(*end);
        }
    }

    /// Notes that the session was sent the messages below `end`.
    pub(super) fn note(&mut self, id: SessionId, end: InboxSeq, state: &ShardState) {
        self.forget_ended(state);
        let known = self.ends.entry(id).or_insert(end);
        *known = end.max(*known);
    }

    /// Forgets the sessions that have ended, once they are many.
    pub(super) fn forget_ended(&mut self, state: &ShardState) {
        if self.ends.len() > 2 * state.session_count() + SPARE.get() {
            self.ends.retain(|id, _| state.session(*id).is_some());
            self.ends.shrink_if_sparse();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_of_ended_sessions_is_released_without_a_further_delivery() {
        let mut sent = SentMessages { inherited: 0, ends: (0..20_000).map(|id| (id, InboxSeq::FIRST)).collect() };
        sent.forget_ended(&ShardState::default());
        assert_eq!(sent.ends.capacity(), 0);
    }
}
