//! The rates that connections share: those of a user, of an address and of a listener (`mqtt.rates`).
//!
//! Each rate that is set has a [`Meter`], with a bucket for each user or address. A connection holds the buckets that its
//! publishes draw on. Invariants: a bucket outlives its connections until it is full, so that a client gains nothing by connecting
//! again. A meter has at most [`UNUSED_MAX`] buckets more than its connections have held at once.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use covey_contract::config::Rates;
use covey_contract::log_limited;
use covey_contract::rate::{Rate, network};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::pace::rate;
use super::shared_rate::{Cost, SharedRate, Unit};

/// Most buckets of a meter that no connection holds. Further ones are forgotten, and begin full.
const UNUSED_MAX: usize = 10_000;
/// A resumed session counts as a further connection for each this many filters. The shard sends them all, and the connection checks
/// each against the rules.
const FILTERS_PER_CONNECTION: usize = 100;

/// One rate, with a bucket for each key.
#[derive(Debug)]
struct Meter {
    rate: Rate,
    unit: Unit,
    /// Buckets are found by a keyed hash, because a user name can have 64 KiB.
    hasher: RandomState,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    buckets: HashMap<u64, Arc<SharedRate>>,
    /// Buckets that were added since the last release.
    added: usize,
}

impl Table {
    /// Drops the buckets that are full and not held, and other unused ones until there is room for as many again.
    fn release(&mut self, now: Instant) {
        let mut unused = 0..UNUSED_MAX / 2;
        self.buckets
            .retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.is_full(now) && unused.next().is_some());
        self.buckets.shrink_to(2 * self.buckets.len());
        self.added = 0;
    }
}

impl Meter {
    /// Returns `None` if the rate is not set.
    fn new(per_second: Option<NonZeroU32>, unit: Unit) -> Option<Arc<Self>> {
        Some(Arc::new(Self { rate: rate(per_second?), unit, hasher: RandomState::new(), table: Mutex::default() }))
    }

    fn bucket(&self, key: impl Hash, now: Instant) -> Arc<SharedRate> {
        let key = self.hasher.hash_one(key);
        let mut table = self.table.lock();
        if !table.buckets.contains_key(&key) {
            if table.added >= UNUSED_MAX / 2 {
                table.release(now);
            }
            table.added += 1;
        }
        table.buckets.entry(key).or_insert_with(|| SharedRate::full(self.rate, self.unit, now)).clone()
    }

    /// Takes one from the bucket of the key. Returns false, and takes nothing, if it is empty.
    fn admits(&self, key: impl Hash) -> bool {
        let now = Instant::now();
        self.bucket(key, now).try_take(Cost::one(0), now)
    }

    /// Takes `count` from the bucket of the key, even if it holds less. It takes at most a full bucket, so that one large session cannot
    /// keep its user out for minutes. Returns whether the bucket is overdrawn.
    fn charge(&self, key: impl Hash, count: usize) -> bool {
        let (now, full) = (Instant::now(), u64::from(self.rate.per_second.get()) * self.rate.burst.as_secs());
        let (packets, bucket) = (count.min(usize::try_from(full).unwrap_or(usize::MAX)), self.bucket(key, now));
        bucket.charge(Cost { packets, bytes: 0 }, now);
        bucket.is_overdrawn(now)
    }
}

/// A rate for each user, for work whose cost is known only when it is done. Anonymous clients are one user.
#[derive(Debug)]
pub struct UserRates(Arc<Meter>);

impl UserRates {
    /// Returns `None` if the rate is not set.
    pub fn new(per_second: Option<NonZeroU32>) -> Option<Self> {
        Meter::new(per_second, Unit::Packets).map(Self)
    }

    /// Returns the token bucket of a user.
    pub fn of(&self, user: &str) -> UserRate {
        UserRate(self.0.bucket(user, Instant::now()))
    }

    /// Frees the buckets that are full and not in use.
    pub fn release(&self) {
        self.0.table.lock().release(Instant::now());
    }
}

/// The token bucket of one user in [`UserRates`].
#[derive(Debug)]
pub struct UserRate(Arc<SharedRate>);

impl UserRate {
    /// Takes one token if that needs no wait. Returns whether it did.
    pub fn try_take_one(&self) -> bool {
        self.0.try_take(Cost::one(0), Instant::now())
    }

    /// Takes one token when the bucket has one. Earlier callers go first. Cancel safe.
    pub async fn take_one(&self) {
        self.0.take(Cost::one(0)).await;
    }

    /// Takes tokens for work that is done, even if the bucket has fewer.
    pub fn charge(&self, tokens: usize) {
        self.0.charge(Cost { packets: tokens, bytes: 0 }, Instant::now());
    }

    /// Returns whether the user owes tokens.
    pub fn is_overdrawn(&self) -> bool {
        self.0.is_overdrawn(Instant::now())
    }
}

/// The meters of users, of addresses or of a listener; `None` is no limit.
#[derive(Debug, Clone)]
struct Scope {
    connections: Option<Arc<Meter>>,
    publishes: Option<Arc<Meter>>,
    bytes: Option<Arc<Meter>>,
}

impl Scope {
    fn new(connections: Option<NonZeroU32>, publishes: Option<NonZeroU32>, bytes: Option<NonZeroU32>) -> Self {
        Self {
            connections: Meter::new(connections, Unit::Packets),
            publishes: Meter::new(publishes, Unit::Packets),
            bytes: Meter::new(bytes, Unit::Bytes),
        }
    }

    /// Returns these meters, with those of `others` where there is none.
    fn or(self, others: &Self) -> Self {
        let Self { connections, publishes, bytes } = others.clone();
        Self {
            connections: self.connections.or(connections),
            publishes: self.publishes.or(publishes),
            bytes: self.bytes.or(bytes),
        }
    }

    fn admits(&self, key: impl Hash) -> bool {
        self.connections.as_ref().is_none_or(|meter| meter.admits(key))
    }

    fn add_to(&self, shared: &mut Vec<Arc<SharedRate>>, key: impl Hash, now: Instant) {
        shared.extend(self.publishes.iter().chain(&self.bytes).map(|meter| meter.bucket(&key, now)));
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Meter>> {
        self.connections.iter().chain(&self.publishes).chain(&self.bytes)
    }
}

/// All meters that the clients of a listener are counted by.
#[derive(Debug)]
pub(crate) struct Meters {
    user: Scope,
    address: Scope,
    listener: Scope,
}

impl Meters {
    pub(super) fn new(rates: Rates) -> Self {
        Self {
            user: Scope::new(rates.connections_per_user, rates.publishes_per_user, rates.bytes_per_user),
            address: Scope::new(rates.connections_per_address, rates.publishes_per_address, rates.bytes_per_address),
            listener: Scope::new(
                rates.connections_per_listener,
                rates.publishes_per_listener,
                rates.bytes_per_listener,
            ),
        }
    }

    /// Returns the meters of a listener of this node. It shares those of users and addresses, except where it has its `own` rate.
    pub(super) fn of_listener(&self, own: Rates, of_node: Rates) -> Self {
        let Self { user, address, .. } = Self::new(own);
        let Self { listener, .. } = Self::new(own.or(of_node));
        Self { user: user.or(&self.user), address: address.or(&self.address), listener }
    }

    /// Counts a new socket, or says which rate it exceeds. An address that is too fast takes nothing from the listener.
    pub(crate) fn admit_socket(&self, address: IpAddr) -> Result<(), &'static str> {
        if !self.address.admits(network(address)) {
            return Err("the address connects too fast");
        }
        if self.listener.admits(()) { Ok(()) } else { Err("the clients of the listener connect too fast") }
    }

    /// Counts a login of a user, unless it exceeds the rate. Anonymous clients are not one user: a stranger could lock them all out.
    pub(super) fn admits_user(&self, name: &str) -> bool {
        name.is_empty() || self.user.admits(name)
    }

    /// Counts a session that was resumed with this many filters in the rates of connections of its user and its address.
    pub(super) fn count_resumed(&self, user: &str, address: IpAddr, filters: usize) {
        let count = filters / FILTERS_PER_CONNECTION;
        if count == 0 {
            return;
        }
        let of_user = self.user.connections.as_ref().is_some_and(|meter| !user.is_empty() && meter.charge(user, count));
        let of_address = self.address.connections.as_ref().is_some_and(|meter| meter.charge(network(address), count));
        if of_user || of_address {
            log_limited!(INFO, filters, "resuming the session has used up connectionsPerUser or connectionsPerAddress");
        }
    }

    /// Returns the buckets that the publishes of a client draw on, the narrowest first.
    pub(super) fn buckets(&self, user: &str, address: IpAddr, now: Instant) -> Vec<Arc<SharedRate>> {
        let mut shared = Vec::new();
        if !user.is_empty() {
            self.user.add_to(&mut shared, user, now);
        }
        self.address.add_to(&mut shared, network(address), now);
        self.listener.add_to(&mut shared, (), now);
        shared
    }

    /// Frees the buckets of users and addresses that have left and have recovered.
    pub(crate) fn release(&self) {
        let now = Instant::now();
        self.iter().for_each(|meter| meter.table.lock().release(now));
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.iter().map(|meter| meter.table.lock().buckets.len()).sum()
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Meter>> {
        self.user.iter().chain(self.address.iter()).chain(self.listener.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    fn address(number: usize) -> IpAddr {
        Ipv4Addr::from_bits(u32::try_from(number).unwrap()).into()
    }

    #[tokio::test(start_paused = true)]
    async fn buckets_are_bounded_and_released_unless_a_connection_holds_them() {
        let meters = Meters::new(Rates { publishes_per_address: NonZeroU32::new(1), ..Rates::default() });
        let now = Instant::now();
        let held = meters.buckets("", address(0), now);
        for number in 1..3 * UNUSED_MAX {
            assert!(meters.buckets("", address(number), now)[0].try_take(Cost::one(1), now));
            assert!(meters.count() <= UNUSED_MAX + 1);
        }
        meters.release();
        assert_eq!(meters.count(), UNUSED_MAX / 2 + 1, "they have not recovered");
        tokio::time::advance(Duration::from_secs(1)).await;
        meters.release();
        assert_eq!(meters.count(), 1);
        drop(held);
        meters.release();
        assert_eq!(meters.count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_connects_too_fast_leaves_the_rate_of_the_listener_to_others() {
        let (connections_per_address, connections_per_listener) = (NonZeroU32::new(1), NonZeroU32::new(2));
        let rates = Rates { connections_per_address, connections_per_listener, ..Rates::default() };
        let node = Meters::new(rates);
        let [one, other] = [(); 2].map(|()| node.of_listener(Rates::default(), rates));
        let admitted = |meters: &Meters, address: &str| {
            (0..100).filter(|_| meters.admit_socket(address.parse().unwrap()).is_ok()).count()
        };
        let addresses = ["2001:db8::1", "2001:db8::2", "192.0.2.1", "192.0.2.2"];
        assert_eq!(addresses.map(|address| admitted(&one, address)), [10, 0, 10, 0]);
        assert_eq!(admitted(&other, "192.0.2.3"), 10, "each listener has its own total");
    }
}
