//! How fast one client is read: by its own rates, by those that it shares with others (both `mqtt.rates`), and by its user's `quotas`.
//!
//! A client that exceeds them is not read for as long as its bucket needs to recover. TCP then slows it down, and nothing is
//! lost. Its keep alive does not run meanwhile, because its PINGREQ may wait behind publishes that are not read.
//!
//! A packet is taken from the client's own buckets after it was read. A PUBLISH is taken from the shared ones before it is read, or
//! thousands of connections could each overdraw them by one packet. It passes them from the narrowest to the widest, so a user
//! above its rate does not use up that of the listener.

use std::future::poll_fn;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use covey_codec::Packet;
use covey_contract::rate::{Bucket, Rate};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Context;
use super::quota::Seat;
use super::shared_rate::{SharedRate, Unit};

/// Time whose worth of connections, publishes and bytes may come at once: devices send what they collected while they were
/// offline.
const BURST: Duration = Duration::from_secs(10);

/// Returns a rate of `mqtt.rates` with its burst.
pub(super) fn rate(per_second: NonZeroU32) -> Rate {
    Rate { per_second, burst: BURST }
}

/// The progress of the next PUBLISH through the shared rates.
enum NextPublish {
    Unseen,
    /// The future resolves when it has passed the rest of them.
    Waiting(BoxFuture<'static, ()>),
    Admitted,
}

/// What a client may still send.
pub(super) struct Pace {
    /// Its own bucket of publishes; `None` is no limit.
    publishes: Option<Bucket>,
    /// The same for the bytes of all packets.
    bytes: Option<Bucket>,
    /// Counts the client in the quotas of its user; `None` if there are none.
    _seat: Option<Seat>,
    /// Those quotas, and the rates of its user, address and listener. They count publishes only, so a client that sends none is not
    /// paused by others.
    shared: Vec<Arc<SharedRate>>,
    next_publish: NextPublish,
    /// Bytes of the topic that the last PUBLISH replaced by an alias. The shared rates count them with the next one.
    omitted: usize,
    /// End of the pause for its own rates. It stays set until [`Pace::resume`] finds that it has passed.
    paused_until: Option<Instant>,
    /// True once a pause was logged.
    is_logged: bool,
}

impl Pace {
    /// Returns `None` if the client has no limits.
    pub(super) fn new<N, G>(
        context: &Context<N, G>,
        user: &str,
        peer: IpAddr,
        seat: Option<Seat>,
    ) -> Option<Box<Self>> {
        let (now, rates) = (Instant::now(), &context.limits.rates);
        let own = |per_second| Bucket::full(rate(per_second), now);
        let (publishes, bytes) = (rates.publishes_per_client.map(own), rates.bytes_per_client.map(own));
        let mut shared = seat.as_ref().map(Seat::rates).unwrap_or_default();
        shared.extend(context.meters.buckets(user, peer, now));
        if seat.is_none() && publishes.is_none() && bytes.is_none() && shared.is_empty() {
            return None;
        }
        let (next_publish, paused_until) = (NextPublish::Unseen, None);
        Some(Box::new(Self {
            publishes,
            bytes,
            _seat: seat,
            shared,
            next_publish,
            omitted: 0,
            paused_until,
            is_logged: false,
        }))
    }

    /// Returns whether the next packet, a PUBLISH of `size` bytes, may be read. Otherwise the client is paused until
    /// [`Pace::admission`] resolves.
    pub(super) fn admits_publish(&mut self, size: usize) -> bool {
        if matches!(self.next_publish, NextPublish::Unseen) {
            let (now, size) = (Instant::now(), size + self.omitted);
            let rest: Vec<_> = self.shared.iter().skip_while(|rate| rate.try_take(size, now)).cloned().collect();
            self.next_publish = if rest.is_empty() {
                NextPublish::Admitted
            } else {
                NextPublish::Waiting(Box::pin(take_from_each(rest, size)))
            };
        }
        matches!(self.next_publish, NextPublish::Admitted)
    }

    /// Resolves when a PUBLISH that waits is admitted; never if none waits. Other clients wait for it, so the connection polls it
    /// whatever else it waits for.
    pub(super) fn admission(mut pace: Option<&mut Self>) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let Some(Self { next_publish, .. }) = &mut pace else { return Poll::Pending };
            let NextPublish::Waiting(waiting) = next_publish else { return Poll::Pending };
            ready!(waiting.poll_unpin(cx));
            *next_publish = NextPublish::Admitted;
            Poll::Ready(())
        })
    }

    /// Takes a PUBLISH that waits out of its queue, because it will not be read.
    pub(super) fn give_up(&mut self) {
        self.next_publish = NextPublish::Unseen;
    }

    /// Counts a packet that was read, and begins a pause if a rate of the client is used up. It has `size` bytes, of which an alias
    /// has replaced `omitted`.
    pub(super) fn count(&mut self, packet: &Packet, size: usize, omitted: usize) {
        let now = Instant::now();
        if matches!(packet, Packet::Publish(_)) {
            (self.next_publish, self.omitted) = (NextPublish::Unseen, omitted);
            if let Some(publishes) = &mut self.publishes {
                publishes.take(1, now);
            }
        }
        if let Some(bytes) = &mut self.bytes {
            bytes.take(Unit::Bytes.count(size), now);
        }
        let wait = self.publishes.iter().chain(&self.bytes).map(|bucket| bucket.wait(now)).max().unwrap_or_default();
        if !wait.is_zero() {
            self.paused_until = Some(now + wait);
        }
    }

    /// Returns `true` once, when the client is paused for the first time.
    pub(super) fn is_first_pause(&mut self) -> bool {
        self.is_paused() && !std::mem::replace(&mut self.is_logged, true)
    }

    /// Returns whether the client is not read now.
    pub(super) fn is_paused(&self) -> bool {
        self.paused_until.is_some() || matches!(self.next_publish, NextPublish::Waiting(_))
    }

    /// Returns the end of the pause for the client's own rates, if there is one.
    pub(super) fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Ends the pause if its time has passed, or if its PUBLISH is admitted.
    pub(super) fn resume(&mut self) {
        self.paused_until = self.paused_until.filter(|end| Instant::now() < *end);
        // A connection that checks many filters does not wait between its turns.
        Self::admission(Some(self)).now_or_never();
    }
}

async fn take_from_each(rates: Vec<Arc<SharedRate>>, size: usize) {
    for rate in rates {
        rate.take(size).await;
    }
}
