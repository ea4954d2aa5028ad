//! An observer that records what connections count.

use covey_codec::{Packet, QoS};
use parking_lot::Mutex;

use crate::connection::{Closed, Observer, Rejected};

/// An event that was counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Count {
    Opened,
    Closed(Closed),
    Rejected(Rejected),
    PublishDenied,
    SubscribeDenied,
    Revoked,
    TooLarge(QoS),
    Expired(QoS),
    NotAllowed(QoS),
    NoRoom,
    Outdated,
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    events: Mutex<Vec<Count>>,
    bytes_received: Mutex<usize>,
}

impl Counts {
    pub(super) fn all(&self) -> Vec<Count> {
        self.events.lock().clone()
    }

    pub(super) fn has(&self, count: Count) -> bool {
        self.events.lock().contains(&count)
    }

    /// Returns the bytes of MQTT that connections have read.
    pub(super) fn bytes_read(&self) -> usize {
        *self.bytes_received.lock()
    }

    fn add(&self, count: Count) {
        self.events.lock().push(count);
    }
}

impl Observer for Counts {
    fn opened(&self) {
        self.add(Count::Opened);
    }

    fn closed(&self, reason: Closed) {
        self.add(Count::Closed(reason));
    }

    fn rejected(&self, reason: Rejected) {
        self.add(Count::Rejected(reason));
    }

    fn received(&self, _packet: &Packet) {}

    fn sent(&self, _packet: &Packet) {}

    fn delivered(&self, _qos: QoS) {}

    fn bytes_received(&self, bytes: usize) {
        *self.bytes_received.lock() += bytes;
    }

    fn bytes_sent(&self, _bytes: usize) {}

    fn publish_denied(&self) {
        self.add(Count::PublishDenied);
    }

    fn subscribe_denied(&self) {
        self.add(Count::SubscribeDenied);
    }

    fn subscription_revoked(&self) {
        self.add(Count::Revoked);
    }

    fn dropped_too_large(&self, qos: QoS) {
        self.add(Count::TooLarge(qos));
    }

    fn dropped_no_room(&self) {
        self.add(Count::NoRoom);
    }

    fn dropped_outdated(&self) {
        self.add(Count::Outdated);
    }

    fn dropped_expired(&self, qos: QoS) {
        self.add(Count::Expired(qos));
    }

    fn dropped_not_allowed(&self, qos: QoS) {
        self.add(Count::NotAllowed(qos));
    }
}
