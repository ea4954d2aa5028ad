//! How fast one client is read: by its own rates, by those that it shares with others (both `mqtt.rates`), and by its user's `quotas`.
//!
//! A client that exceeds them is not read for as long as its bucket needs to recover. TCP then slows it down, and nothing is
//! lost. Its keep alive does not run meanwhile, because its PINGREQ may wait behind publishes that are not read.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use covey_codec::Packet;
use covey_contract::rate::{Bucket, Rate};
use tokio::time::Instant;
use tracing::info;

use super::Context;
use super::meter::SharedBuckets;
use super::quota::Seat;

/// Time whose worth of connections, publishes and bytes may come at once: devices send what they collected while they were
/// offline.
const BURST: Duration = Duration::from_secs(10);

/// Returns a rate of `mqtt.rates` with its burst.
pub(super) fn rate(per_second: NonZeroU32) -> Rate {
    Rate { per_second, burst: BURST }
}

/// A bucket of publishes and one of bytes; `None` is no limit.
#[derive(Debug, Default)]
pub(super) struct Buckets {
    publishes: Option<Bucket>,
    bytes: Option<Bucket>,
}

impl Buckets {
    /// Both rates are per second.
    pub(super) fn full(publishes: Option<NonZeroU32>, bytes: Option<NonZeroU32>, now: Instant) -> Self {
        let bucket = |per_second| Bucket::full(rate(per_second), now);
        Self { publishes: publishes.map(bucket), bytes: bytes.map(bucket) }
    }

    /// Counts a packet of `size` bytes, and returns the time until another may follow.
    pub(super) fn take(&mut self, is_publish: bool, size: usize, now: Instant) -> Duration {
        if let Some(publishes) = self.publishes.as_mut().filter(|_| is_publish) {
            publishes.take(1, now);
        }
        if let Some(bytes) = &mut self.bytes {
            bytes.take(u32::try_from(size).unwrap_or(u32::MAX), now);
        }
        self.wait(now)
    }

    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.iter().map(|bucket| bucket.wait(now)).max().unwrap_or_default()
    }

    pub(super) fn are_full(&self, now: Instant) -> bool {
        self.iter().all(|bucket| bucket.is_full(now))
    }

    fn iter(&self) -> impl Iterator<Item = &Bucket> {
        self.publishes.iter().chain(&self.bytes)
    }
}

/// What a client may still send.
#[derive(Debug)]
pub(super) struct Pace {
    own: Buckets,
    /// Those of its user, address and listener. They count publishes only, so a client that sends none is not paused by others.
    shared: SharedBuckets,
    /// `None` if its user has no quotas.
    seat: Option<Seat>,
    /// End of the pause in which the client is not read. It stays set until [`Pace::resume`] finds that it has passed.
    paused_until: Option<Instant>,
    /// True once a pause was logged.
    is_logged: bool,
}

impl Pace {
    /// Returns `None` if the client has no limits. It begins with a pause if what it shares with others is used up.
    pub(super) fn new<N, G>(
        context: &Context<N, G>,
        user: &str,
        peer: IpAddr,
        seat: Option<Seat>,
    ) -> Option<Box<Self>> {
        let (now, rates) = (Instant::now(), &context.limits.rates);
        let own = Buckets::full(rates.publishes_per_client, rates.bytes_per_client, now);
        let shared = context.meters.buckets(user, peer, now);
        let wait = shared.wait(now).max(seat.as_ref().map(|seat| seat.wait(now)).unwrap_or_default());
        let paused_until = (!wait.is_zero()).then(|| now + wait);
        let is_limited = seat.is_some() || own.iter().next().is_some() || !shared.is_empty();
        is_limited.then(|| Box::new(Self { own, shared, seat, paused_until, is_logged: false }))
    }

    /// Counts a packet of `size` bytes, and begins a pause if a rate or a quota is used up.
    pub(super) fn count(&mut self, packet: &Packet, size: usize) {
        let (now, is_publish) = (Instant::now(), matches!(packet, Packet::Publish(_)));
        let mut wait = self.own.take(is_publish, size, now);
        if is_publish {
            let of_quotas = self.seat.as_ref().map(|seat| seat.take(size, now)).unwrap_or_default();
            wait = wait.max(of_quotas).max(self.shared.take(size, now));
        }
        self.paused_until = (!wait.is_zero()).then(|| now + wait);
        if self.paused_until.is_some() && !std::mem::replace(&mut self.is_logged, true) {
            info!("the client exceeds its rates and is slowed down; later pauses are not logged");
        }
    }

    /// Returns the end of the pause, if there is one.
    pub(super) fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Ends the pause if its time has passed.
    pub(super) fn resume(&mut self) {
        self.paused_until = self.paused_until.filter(|end| Instant::now() < *end);
    }
}
