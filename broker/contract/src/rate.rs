//! Token buckets: one for a client, or one for each address.
//!
//! Connections use buckets for `mqtt.rates`, and access control [`Addresses`] for failed passwords. Both bound their
//! log with [`LogLimit`], as the ports for peers and the operator do. Invariant: the memory for addresses is bounded.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Addresses that are tracked. Further ones are not limited.
const ADDRESSES: usize = 10_000;
/// Shortest time between two searches for buckets that have recovered. A search looks at all addresses, and holds their lock.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Most that an address owes to its empty bucket. That many guesses can be at an HTTP service of users before the first has failed.
const DEBT: u32 = 32;
/// Bits of an IPv6 address that one customer has: these addresses count as one.
const NETWORK: u32 = 64;
/// Log lines of one kind that strangers can cause.
const LINES: Rate = Rate { per_second: NonZeroU32::new(10).unwrap(), burst: Duration::from_secs(10) };

/// How fast a bucket fills, and how much it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// What comes in a second.
    pub per_second: NonZeroU32,
    /// Time in which an empty bucket is full again: what comes in this time may be taken at once.
    pub burst: Duration,
}

/// A token bucket.
#[derive(Debug, Clone, Copy)]
pub struct Bucket {
    rate: Rate,
    /// Time at which it is full again.
    full_at: Instant,
}

impl Bucket {
    /// Returns a bucket that holds its whole burst.
    pub fn full(rate: Rate, now: Instant) -> Self {
        Self { rate, full_at: now }
    }

    /// Takes `count`, even if the bucket holds less: what is missing has to come before there is something to take again.
    pub fn take(&mut self, count: u32, now: Instant) {
        self.full_at = self.full_at.max(now) + self.time_for(count);
    }

    /// Removes `count` tokens and returns `true`. Returns `false` and removes none if the bucket has fewer tokens.
    pub fn try_take(&mut self, count: u32, now: Instant) -> bool {
        let has_enough = self.full_at.max(now) + self.time_for(count) <= now + self.rate.burst;
        if has_enough {
            self.take(count, now);
        }
        has_enough
    }

    /// Returns the time until the bucket holds one to take; zero if it does.
    pub fn wait(&self, now: Instant) -> Duration {
        (self.full_at + self.time_for(1)).saturating_duration_since(now + self.rate.burst)
    }

    /// Returns whether more was taken from the bucket than it held.
    pub fn is_overdrawn(&self, now: Instant) -> bool {
        self.full_at > now + self.rate.burst
    }

    /// Returns whether the bucket holds its whole burst again.
    pub fn is_full(&self, now: Instant) -> bool {
        self.full_at <= now
    }

    fn time_for(&self, count: u32) -> Duration {
        Duration::from_secs(count.into()) / self.rate.per_second.get()
    }
}

/// A bucket for each address. IPv6 addresses count by their /64, since one host has many addresses in it.
#[derive(Debug)]
pub struct Addresses {
    rate: Rate,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// Those that were not full at the last sweep, or were used since.
    buckets: HashMap<IpAddr, Bucket>,
    swept: Option<Instant>,
}

impl Table {
    fn sweep(&mut self, now: Instant) {
        self.buckets.retain(|_, bucket| !bucket.is_full(now));
        self.buckets.shrink_to(2 * self.buckets.len());
        self.swept = Some(now);
    }
}

impl Addresses {
    /// Returns buckets that are full.
    pub fn new(rate: Rate) -> Self {
        Self { rate, table: Mutex::default() }
    }

    /// Returns whether the bucket of the address is empty.
    pub fn is_limited(&self, address: IpAddr) -> bool {
        let now = Instant::now();
        self.table.lock().buckets.get(&network(address)).is_some_and(|bucket| !bucket.wait(now).is_zero())
    }

    /// Frees the buckets that are full.
    pub fn release(&self) {
        self.table.lock().sweep(Instant::now());
    }

    /// Takes one from the bucket of the address.
    pub fn note(&self, address: IpAddr) {
        let (source, now) = (network(address), Instant::now());
        let mut table = self.table.lock();
        if table.buckets.len() >= ADDRESSES && table.swept.is_none_or(|swept| now >= swept + SWEEP_INTERVAL) {
            table.sweep(now);
        }
        let buckets = &mut table.buckets;
        if buckets.len() >= ADDRESSES && !buckets.contains_key(&source) {
            return;
        }
        let bucket = buckets.entry(source).or_insert_with(|| Bucket::full(self.rate, now));
        bucket.take(1, now);
        // Several may be noted after one look, and the address waits for each of them.
        bucket.full_at = bucket.full_at.min(now + self.rate.burst + bucket.time_for(DEBT));
    }
}

/// Bounds the rate of one kind of log line.
#[derive(Debug)]
pub struct LogLimit {
    /// The bucket, and the lines that were left out since the last one.
    state: Mutex<(Bucket, u64)>,
}

impl Default for LogLimit {
    fn default() -> Self {
        Self { state: Mutex::new((Bucket::full(LINES, Instant::now()), 0)) }
    }
}

impl LogLimit {
    /// Returns the number of lines that were left out since the last one; `None` if this one is left out.
    pub fn take_line(&self) -> Option<u64> {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let (bucket, left_out) = &mut *state;
        if !bucket.wait(now).is_zero() {
            *left_out += 1;
            return None;
        }
        bucket.take(1, now);
        Some(std::mem::take(left_out))
    }
}

/// Logs like `tracing::event!`, within a [`LogLimit`] for each place that uses it. A line above the limit has the level Debug, and
/// the next one that is within it has the field `left_out`.
#[macro_export]
macro_rules! log_limited {
    ($level:ident, $($fields:tt)+) => {{
        static LIMIT: std::sync::LazyLock<$crate::rate::LogLimit> = std::sync::LazyLock::new(Default::default);
        if let Some(left_out) = LIMIT.take_line() {
            tracing::event!(tracing::Level::$level, left_out = (left_out > 0).then_some(left_out), $($fields)+);
        } else {
            tracing::debug!($($fields)+);
        }
    }};
}

/// Bytes that are logged of a user name, a client id, a topic or a filter.
pub const NAME_BYTES: usize = 256;
/// Bytes that are logged of a problem that a stranger causes. An error can quote a user name or a part of a certificate.
pub const PROBLEM_BYTES: usize = 1024;

/// Returns the beginning of a text for the log, of at most `bytes`.
pub fn cut(text: &dyn Display, bytes: usize) -> String {
    let mut text = text.to_string();
    text.truncate(text.floor_char_boundary(bytes));
    text
}

/// Returns the key under which an address counts: IPv4 as it is, IPv6 by its /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> NETWORK << NETWORK).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn rate(per_second: u32, burst: u64) -> Rate {
        Rate { per_second: NonZeroU32::new(per_second).unwrap(), burst: Duration::from_secs(burst) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_bucket_gives_its_burst_and_then_its_rate() {
        let begin = Instant::now();
        let mut bucket = Bucket::full(rate(10, 2), begin);
        for _ in 0..20 {
            assert_eq!(bucket.wait(begin), Duration::ZERO);
            bucket.take(1, begin);
        }
        assert_eq!(bucket.wait(begin), SECOND / 10);
        assert_eq!(bucket.wait(begin + SECOND / 10), Duration::ZERO);
        // More than it holds is paid for afterwards.
        bucket.take(30, begin + SECOND);
        assert_eq!(bucket.wait(begin + SECOND), SECOND * 2 + SECOND / 10);
        // It does not fill above its burst.
        let later = begin + SECOND * 1000;
        bucket.take(20, later);
        assert_eq!(bucket.wait(later), SECOND / 10);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_is_limited_after_its_burst_and_recovers() {
        let addresses = Addresses::new(rate(1, 20));
        let (one, other): (IpAddr, IpAddr) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        for _ in 0..20 {
            assert!(!addresses.is_limited(one));
            addresses.note(one);
        }
        assert!(addresses.is_limited(one));
        assert!(!addresses.is_limited(other));
        assert!(addresses.is_limited("::ffff:10.0.0.1".parse().unwrap()));
        tokio::time::advance(SECOND + Duration::from_millis(1)).await;
        assert!(!addresses.is_limited(one));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_that_were_under_way_together_are_paid_for_up_to_a_bound() {
        for (beyond, seconds) in [(10, 10), (1000, DEBT)] {
            let (addresses, address) = (Addresses::new(rate(1, 20)), "10.0.0.1".parse().unwrap());
            (0..20 + beyond).for_each(|_| addresses.note(address));
            tokio::time::advance(SECOND * seconds).await;
            assert!(addresses.is_limited(address), "{beyond}");
            tokio::time::advance(SECOND).await;
            assert!(!addresses.is_limited(address), "{beyond}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_network_of_ipv6_is_one_address() {
        let addresses = Addresses::new(rate(1, 20));
        for host in 0..20 {
            addresses.note(format!("2001:db8::{host:x}").parse().unwrap());
        }
        assert!(addresses.is_limited("2001:db8::ffff".parse().unwrap()));
        assert!(!addresses.is_limited("2001:db8:0:1::1".parse().unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_bounded() {
        let addresses = Addresses::new(rate(1, 20));
        for number in 0..=ADDRESSES {
            addresses.note(IpAddr::V4(std::net::Ipv4Addr::from_bits(u32::try_from(number).unwrap())));
        }
        assert_eq!(addresses.table.lock().buckets.len(), ADDRESSES);
        tokio::time::advance(SECOND * 2).await;
        addresses.note("10.0.0.1".parse().unwrap());
        assert_eq!(addresses.table.lock().buckets.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_is_released_when_it_has_recovered_and_not_before() {
        let (addresses, address) = (Addresses::new(rate(1, 20)), "10.0.0.1".parse().unwrap());
        (0..20).for_each(|_| addresses.note(address));
        addresses.release();
        assert!(addresses.is_limited(address));
        tokio::time::advance(SECOND * 20).await;
        addresses.release();
        assert_eq!(addresses.table.lock().buckets.capacity(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_table_is_not_searched_for_each_failure() {
        let addresses = Addresses::new(rate(1, 20));
        let note = |number| addresses.note(IpAddr::V4(std::net::Ipv4Addr::from_bits(u32::try_from(number).unwrap())));
        (0..ADDRESSES).for_each(note);
        // The first search finds nothing. All buckets have recovered before the second failure.
        for (wait, left) in [
            (SECOND.saturating_sub(SWEEP_INTERVAL / 4), ADDRESSES),
            (SWEEP_INTERVAL / 2, ADDRESSES),
            (SWEEP_INTERVAL, 1),
        ] {
            tokio::time::advance(wait).await;
            note(ADDRESSES);
            assert_eq!(addresses.table.lock().buckets.len(), left);
        }
    }
}
