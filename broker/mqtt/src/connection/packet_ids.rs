//! The packet identifiers that a client has in use for its publishes (MQTT 5, 2.2.1).
//!
//! A client must use a free identifier for each new PUBLISH at QoS 1 or 2 ([MQTT-2.2.1-3]). The broker enforces this, so counting the
//! identifiers in use also counts the client's unacknowledged publishes. It does not check the identifiers of SUBSCRIBE and
//! UNSUBSCRIBE (docs/adr/0097-repeated-packet-ids.md).
//!
//! ```text
//! PUBLISH qos 1: Published --PUBACK--> free
//! PUBLISH qos 2: Published --PUBREC--> Received --PUBREL came--> Released --PUBCOMP--> free
//! ```

use std::collections::BTreeMap;

use covey_codec::{PacketId, QoS};

use super::close::Ending;

/// Bytes of memory that an unreleased identifier takes here and in a transient session.
const UNRELEASED_BYTES: usize = 32;

/// Exchange that an identifier is in use for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Use {
    /// A PUBLISH at this QoS whose PUBACK or PUBREC has not been sent.
    Published(QoS),
    /// A PUBLISH at QoS 2 whose PUBREC has been sent.
    Received,
    /// A PUBLISH at QoS 2 whose PUBREL has been received.
    Released,
}

/// How a PUBLISH has to be handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// It is new; its exchange begins.
    Begin,
    /// It is a duplicate of a PUBLISH that is still being processed and will be acknowledged.
    Ignore,
    /// It is a duplicate of a QoS 2 message that was received: PUBREC has to be sent again ([MQTT-4.3.3-10]).
    Repeat,
}

/// Identifiers in use. At most one entry per identifier: 65,535 of a few bytes each.
#[derive(Debug, Default)]
pub(super) struct PacketIds {
    /// Exchange of each identifier in use.
    uses: BTreeMap<PacketId, Use>,
    /// Number of entries that are [`Use::Received`].
    unreleased: u16,
}

impl PacketIds {
    /// Returns the number of publishes that are not completely acknowledged, which the receive maximum bounds (4.9).
    pub(super) fn publishes(&self) -> usize {
        self.uses.len()
    }

    /// Returns the bytes of memory for the identifiers whose PUBREL the client owes. MQTT 3.1.1 has no receive maximum that bounds them.
    pub(super) fn unreleased_bytes(&self) -> usize {
        usize::from(self.unreleased) * UNRELEASED_BYTES
    }

    /// Sets the exchange of an identifier, or frees it.
    fn set(&mut self, id: PacketId, exchange: Option<Use>) {
        let former = match exchange {
            Some(exchange) => self.uses.insert(id, exchange),
            None => self.uses.remove(&id),
        };
        self.unreleased -= u16::from(former == Some(Use::Received));
        self.unreleased += u16::from(exchange == Some(Use::Received));
    }

    /// Handles a PUBLISH above QoS 0.
    ///
    /// # Errors
    /// Fails if the identifier is in use for another exchange.
    pub(super) fn publish(&mut self, id: PacketId, qos: QoS, dup: bool) -> Result<Admission, Ending> {
        match self.uses.get(&id) {
            None => {
                self.set(id, Some(Use::Published(qos)));
                Ok(Admission::Begin)
            }
            Some(Use::Received) if dup && qos == QoS::ExactlyOnce => Ok(Admission::Repeat),
            // MQTT 3.1.1 allows a client to resend a PUBLISH on the same connection. Some do it in MQTT 5 too, against [MQTT-4.4.0-1].
            Some(Use::Published(first)) if dup && *first == qos => Ok(Admission::Ignore),
            Some(_) => Err(Ending::protocol_error("packet identifier is in use [MQTT-2.2.1-3]")),
        }
    }

    /// Records a sent PUBREC without error.
    pub(super) fn received(&mut self, id: PacketId) {
        self.set(id, Some(Use::Received));
    }

    /// Returns whether a publish awaits its PUBREL.
    pub(super) fn awaits_release(&self, id: PacketId) -> bool {
        self.uses.get(&id) == Some(&Use::Received)
    }

    /// Handles PUBREL. An identifier that is not in use is accepted: it may be from an earlier connection of the
    /// session.
    ///
    /// # Errors
    /// Fails if PUBREC has not been sent: the exchange would end while its PUBLISH is still being processed.
    pub(super) fn release(&mut self, id: PacketId) -> Result<(), Ending> {
        match self.uses.get(&id) {
            Some(Use::Received | Use::Released) => self.set(id, Some(Use::Released)),
            None => {}
            Some(Use::Published(_)) => {
                return Err(Ending::protocol_error("pubrel before pubrec [MQTT-4.3.3-4]"));
            }
        }
        Ok(())
    }

    /// Records a sent PUBCOMP. If its PUBREL had an identifier that was not in use, another exchange may have that by now.
    pub(super) fn completed(&mut self, id: PacketId) {
        if self.uses.get(&id) == Some(&Use::Released) {
            self.free(id);
        }
    }

    /// Frees an identifier whose last acknowledgement was sent.
    pub(super) fn free(&mut self, id: PacketId) {
        self.set(id, None);
    }
}
