//! How fast one client is read: by its own rates, by those that it shares with others (both `mqtt.rates`), and by its user's `quotas`.
//!
//! A client that exceeds them is not read for as long as its bucket needs to recover. TCP then slows it down, and nothing is
//! lost. Its keep alive does not run meanwhile, because its PINGREQ may wait behind publishes that are not read.
//!
//! A packet is taken from the client's own buckets after it was read. A PUBLISH is taken from the shared ones before it is read, or
//! thousands of connections could each overdraw them by one packet. It passes them from the narrowest to the widest, so a user
//! above its rate does not use up that of the listener.
//!
//! Other packets can cost as much as a PUBLISH, so they count as publishes when they exceed the connection's allowances. Only the
//! acknowledgements that the broker awaits are always free (docs/adr/0078-rates-of-other-packets.md).

use std::future::poll_fn;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use covey_contract::rate::{Bucket, Rate};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Context;
use super::quota::Seat;
use super::shared_rate::{Cost, SharedRate, Unit};

/// Time whose worth of connections, publishes and bytes may come at once: devices send what they collected while they were
/// offline.
const BURST: Duration = Duration::from_secs(10);

/// A packet other than PUBLISH counts as one publish per this many bytes. That is the size of a typical filter, which costs as
/// much as a durable message. The broker must use the size, because it counts a SUBSCRIBE before it decodes the filters.
const BYTES_PER_PUBLISH: usize = 32;
/// Rate, in publishes, at which a connection may send packets other than PUBLISH without using `mqtt.rates`. It covers the shortest keep
/// alive, a re-authentication, and the acknowledgements that a client repeats after a reconnect.
const PACKET_ALLOWANCE: Rate = Rate { per_second: NonZeroU32::new(2).unwrap(), burst: Duration::from_secs(128) };
/// Lower rate for packets that cause commits. It covers the SUBSCRIBE of a typical client. Each new connection gets the full
/// burst, so a larger one would let a client keep the node busy by reconnecting.
const COMMIT_ALLOWANCE: Rate = Rate { per_second: NonZeroU32::MIN, burst: Duration::from_secs(8) };
/// The shared rates count a packet other than PUBLISH in parts of this size. A whole packet could overdraw them by thousands of publishes.
const PART_BYTES: usize = 1024;
/// Largest awaited acknowledgement that does not count as a publish. Properties can make one as large as any packet.
const ACKNOWLEDGEMENT_BYTES: usize = 256;

/// Returns a rate of `mqtt.rates` with its burst.
pub(super) fn rate(per_second: NonZeroU32) -> Rate {
    Rate { per_second, burst: BURST }
}

/// A packet that is counted before it is read, with its size in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Request {
    Publish(usize),
    /// SUBSCRIBE or UNSUBSCRIBE.
    Subscription(usize),
}

/// The kind of a packet that was read.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    /// A PUBLISH, with the bytes of a topic that an alias has replaced.
    Publish(usize),
    /// A SUBSCRIBE or UNSUBSCRIBE.
    Subscription,
    /// An acknowledgement that the broker awaits.
    Awaited,
    /// Another acknowledgement for which a durable session commits.
    Committing,
    Other,
}

/// The progress of a packet through the shared rates. Each future resolves when the packet has passed the rest of them.
enum Progress {
    /// The next packet is not counted yet.
    Unseen,
    /// The next packet is a [`Request`] that waits.
    Waiting(BoxFuture<'static, ()>),
    /// It may be read.
    Admitted,
    /// The last packet was counted after it was read, and waits.
    Owing(BoxFuture<'static, ()>),
}

/// What a client may still send.
pub(super) struct Pace {
    /// Its own bucket of publishes; `None` is no limit.
    publishes: Option<Bucket>,
    /// The same for the bytes of all packets.
    bytes: Option<Bucket>,
    /// Token bucket for packets other than PUBLISH. The rates count such a packet only if this bucket has too few tokens.
    allowance: Bucket,
    /// Second token bucket for packets that cause commits. The shared rates count such a packet if this bucket has too few tokens.
    commit_allowance: Bucket,
    /// Counts the client in the quotas of its user; `None` if there are none.
    _seat: Option<Seat>,
    /// Those quotas, and the rates of its user, address and listener.
    shared: Vec<Arc<SharedRate>>,
    progress: Progress,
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
        Some(Box::new(Self {
            publishes,
            bytes,
            allowance: Bucket::full(PACKET_ALLOWANCE, now),
            commit_allowance: Bucket::full(COMMIT_ALLOWANCE, now),
            _seat: seat,
            shared,
            progress: Progress::Unseen,
            omitted: 0,
            paused_until: None,
            is_logged: false,
        }))
    }

    /// Returns whether the next packet may be read. Otherwise the client is paused until [`Pace::admission`] resolves.
    pub(super) fn admits(&mut self, request: Request) -> bool {
        if matches!(self.progress, Progress::Unseen) {
            let now = Instant::now();
            let waiting = match request {
                Request::Publish(size) => self.take_publish(size, now),
                Request::Subscription(size) => self.take_other(Kind::Subscription, size, now),
            };
            self.progress = waiting.map_or(Progress::Admitted, Progress::Waiting);
        }
        matches!(self.progress, Progress::Admitted)
    }

    /// Takes a packet other than PUBLISH from the allowances, or else from the rates. If a shared one has no room, returns a future that
    /// takes the rest.
    fn take_other(&mut self, kind: Kind, size: usize, now: Instant) -> Option<BoxFuture<'static, ()>> {
        let count = cost_of_other(size).count(Unit::Packets);
        let commits = matches!(kind, Kind::Subscription | Kind::Committing);
        if !self.allowance.try_take(count, now) {
            self.count_publishes(count, now);
        } else if !commits || self.commit_allowance.try_take(count, now) {
            return None;
        }
        let mut taking = take_in_parts(self.shared.clone(), size).boxed();
        (&mut taking).now_or_never().is_none().then_some(taking)
    }

    fn count_publishes(&mut self, count: u32, now: Instant) {
        if let Some(publishes) = &mut self.publishes {
            publishes.take(count, now);
        }
    }

    /// Takes a PUBLISH from the shared rates. If one has no room, returns a future that takes it from that one and the wider ones.
    fn take_publish(&self, size: usize, now: Instant) -> Option<BoxFuture<'static, ()>> {
        let cost = Cost::one(size + self.omitted);
        let rest: Vec<_> = self.shared.iter().skip_while(|rate| rate.try_take(cost, now)).cloned().collect();
        (!rest.is_empty()).then(|| async move { take_from_each(&rest, cost).await }.boxed())
    }

    /// Resolves when a packet that waits has passed the shared rates; never if none waits. Other clients wait for it, so the connection
    /// polls it whatever else it waits for.
    pub(super) fn admission(mut pace: Option<&mut Self>) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let Some(Self { progress, .. }) = &mut pace else { return Poll::Pending };
            let (waiting, then) = match progress {
                Progress::Waiting(waiting) => (waiting, Progress::Admitted),
                Progress::Owing(waiting) => (waiting, Progress::Unseen),
                _ => return Poll::Pending,
            };
            ready!(waiting.poll_unpin(cx));
            *progress = then;
            Poll::Ready(())
        })
    }

    /// Takes a packet that waits out of its queue, because no more will be read.
    pub(super) fn give_up(&mut self) {
        self.progress = Progress::Unseen;
    }

    /// Counts a packet of `size` bytes that was read, and begins a pause if a rate is used up.
    pub(super) fn count(&mut self, kind: Kind, size: usize) {
        let now = Instant::now();
        self.progress = Progress::Unseen;
        match kind {
            Kind::Publish(omitted) => {
                self.omitted = omitted;
                self.count_publishes(1, now);
            }
            // It was counted before it was read.
            Kind::Subscription => {}
            Kind::Awaited if size <= ACKNOWLEDGEMENT_BYTES => {}
            _ => self.progress = self.take_other(kind, size, now).map_or(Progress::Unseen, Progress::Owing),
        }
        if let Some(bytes) = &mut self.bytes {
            bytes.take(Cost::one(size).count(Unit::Bytes), now);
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
        self.paused_until.is_some() || matches!(self.progress, Progress::Waiting(_) | Progress::Owing(_))
    }

    /// Returns the end of the pause for the client's own rates, if there is one.
    pub(super) fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Ends the pause if its time has passed, or if its packet has passed the shared rates.
    pub(super) fn resume(&mut self) {
        self.paused_until = self.paused_until.filter(|end| Instant::now() < *end);
        // A connection that checks many filters does not wait between its turns.
        Self::admission(Some(self)).now_or_never();
    }
}

/// Returns the cost of these bytes of a packet other than PUBLISH.
fn cost_of_other(bytes: usize) -> Cost {
    Cost { packets: bytes.div_ceil(BYTES_PER_PUBLISH), bytes }
}

async fn take_in_parts(rates: Vec<Arc<SharedRate>>, size: usize) {
    for taken in (0..size).step_by(PART_BYTES) {
        take_from_each(&rates, cost_of_other(PART_BYTES.min(size - taken))).await;
    }
}

async fn take_from_each(rates: &[Arc<SharedRate>], cost: Cost) {
    for rate in rates {
        rate.take(cost).await;
    }
}
