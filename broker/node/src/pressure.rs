//! Stops the growth of state while a process of the cluster is short of memory (docs/adr/0081-memory-watermark.md).
//!
//! The limits of all kinds of state together exceed the memory, since few clusters use all of them. Every node holds the retained messages
//! and all filters, so the pressure of one node counts on all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};

use tracing::{info, warn};

/// Divisor of a limit for the bytes by which stored state may still grow under pressure. Clients that only return need some room.
const HEADROOM_DIVISOR: u64 = 16;
/// Divisor of the limits of buffers and of transient subscriptions under pressure. They move between nodes with their clients, so what a
/// node had before says little.
pub(crate) const TRANSIENT_DIVISOR: u64 = 4;
/// Grants of a lease in a row that must report no pressure before that of other nodes ends: 3 s. A new meta leader has no reports at first.
const CALM_GRANTS: u8 = 6;

/// Tells whether this node or another one is above its watermark; cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryPressure(Arc<Flags>);

#[derive(Debug, Default)]
struct Flags {
    here: AtomicBool,
    /// The part of [`CALM_GRANTS`] that is still to come; 0 if no other node has pressure.
    elsewhere: AtomicU8,
}

impl MemoryPressure {
    /// Returns whether any node is above its watermark.
    pub(crate) fn is_anywhere(&self) -> bool {
        self.is_here() || self.0.elsewhere.load(Relaxed) > 0
    }

    /// Returns whether this node is above its watermark.
    pub(crate) fn is_here(&self) -> bool {
        self.0.here.load(Relaxed)
    }

    pub(crate) fn set_here(&self, is_high: bool) {
        self.0.here.store(is_high, Relaxed);
    }

    /// Notes whether a grant reports another node above its watermark, and logs a change.
    pub(crate) fn on_grant(&self, is_high: bool) {
        let left = if is_high { CALM_GRANTS } else { self.0.elsewhere.load(Relaxed).saturating_sub(1) };
        match (self.0.elsewhere.swap(left, Relaxed) > 0, left > 0) {
            (false, true) => warn!(
                "another broker is above its memory watermark: sessions, subscriptions, wills and retained messages stop \
                 growing (docs/runbook/MqttMemoryNearWatermark.md)"
            ),
            (true, false) => info!("no other broker is above its memory watermark"),
            _ => {}
        }
    }
}

/// The size of one kind of state when the pressure began. Every replica keeps it, so a new leader grants no new headroom.
#[derive(Debug)]
pub(crate) struct Baseline {
    pressure: MemoryPressure,
    /// Bytes after the last entry without pressure.
    calm: AtomicU64,
    /// Most bytes that were reached since. A replica that catches up under pressure has seen only a part of the state before it.
    reached: AtomicU64,
}

impl Baseline {
    pub(crate) fn new(pressure: &MemoryPressure) -> Self {
        Self { pressure: pressure.clone(), calm: AtomicU64::new(0), reached: AtomicU64::new(0) }
    }

    /// Notes the bytes of the state after an entry or a snapshot. They raise the cap under pressure, unless they are from a leader
    /// that `may_overshoot` it. Each excess would permit the next one.
    pub(crate) fn follow(&self, bytes: u64, may_overshoot: bool) {
        if !self.pressure.is_anywhere() {
            self.calm.store(bytes, Relaxed);
            self.reached.store(bytes, Relaxed);
        } else if !may_overshoot {
            self.reached.fetch_max(bytes, Relaxed);
        }
    }

    /// Returns the bytes that a limit has now.
    pub(crate) fn cap(&self, limit: u64) -> u64 {
        self.cap_with(limit, limit / HEADROOM_DIVISOR)
    }

    /// The same with twice the headroom, for changes that must go on after others have used up theirs.
    pub(crate) fn wide_cap(&self, limit: u64) -> u64 {
        self.cap_with(limit, limit / HEADROOM_DIVISOR * 2)
    }

    fn cap_with(&self, limit: u64, headroom: u64) -> u64 {
        if !self.pressure.is_anywhere() {
            return limit;
        }
        (self.calm.load(Relaxed) + headroom).max(self.reached.load(Relaxed)).min(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a baseline of 500 bytes under pressure.
    fn pressed() -> (MemoryPressure, Baseline) {
        let pressure = MemoryPressure::default();
        let baseline = Baseline::new(&pressure);
        baseline.follow(500, true);
        assert_eq!(baseline.cap(1600), 1600);
        pressure.on_grant(true);
        (pressure, baseline)
    }

    #[test]
    fn under_pressure_a_limit_is_a_sixteenth_above_the_state_from_before_whatever_its_leader_admits() {
        let (_, baseline) = pressed();
        for bytes in [800, 0] {
            baseline.follow(bytes, true);
            assert_eq!([baseline.cap(1600), baseline.wide_cap(1600)], [600, 700]);
        }
    }

    #[test]
    fn a_replica_that_catches_up_under_pressure_has_room_for_what_it_has_seen_and_no_more() {
        let (_, baseline) = pressed();
        for (bytes, expected) in [(1000, 1000), (900, 1000), (2000, 1600)] {
            baseline.follow(bytes, false);
            assert_eq!([baseline.cap(1600), baseline.wide_cap(1600)], [expected; 2]);
        }
    }

    #[test]
    fn the_first_grants_of_a_new_meta_leader_do_not_end_the_pressure() {
        let (pressure, _) = pressed();
        let lasts = (0..10).take_while(|_| {
            pressure.on_grant(false);
            pressure.is_anywhere()
        });
        assert_eq!(lasts.count(), 5);
    }
}
