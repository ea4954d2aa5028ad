//! Sockets on their way to a connection.
//!
//! Sockets whose clients are not admitted yet have a bounded number of places, apart from the clients: strangers who say
//! nothing keep no client out that is connected, and a few addresses cannot take the places of all others.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use covey_contract::rate::network;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::eviction::Footprint;
use crate::listener::certificate::ClientCertificate;

/// One address may take the places divided by this.
const SHARE: usize = 2;
/// The places divided by this are kept for addresses that have fewer than [`FEW`].
const KEPT: usize = 4;
const FEW: usize = 4;

/// A socket that was accepted for a client.
#[derive(Debug)]
pub(crate) struct Arrival {
    /// Address of the client, as far as it is known.
    pub(crate) address: IpAddr,
    /// Time at which the listener accepted it.
    pub(crate) since: Instant,
    /// Certificate of the client, which was verified.
    pub(crate) certificate: Option<Arc<ClientCertificate>>,
    /// Released when the client is admitted or gone.
    pub(crate) place: Place,
    /// Counts the client while it is connected.
    pub(crate) clients: ClientCount,
    /// The memory that the client takes.
    pub(crate) footprint: Arc<Footprint>,
}

impl Arrival {
    /// Releases the place, and counts the client until the [`CountedClient`] is dropped.
    pub(super) fn admit(self) -> (CountedClient, Arc<Footprint>) {
        let Self { place, clients, footprint, .. } = self;
        drop(place);
        (clients.enter(), footprint)
    }
}

/// Number of clients that are connected to a port; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ClientCount(Arc<AtomicUsize>);

impl ClientCount {
    /// Returns the number.
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Counts a client until the value is dropped.
    fn enter(self) -> CountedClient {
        self.0.fetch_add(1, Relaxed);
        CountedClient(self)
    }
}

/// A client that is counted.
#[derive(Debug)]
pub(super) struct CountedClient(ClientCount);

impl Drop for CountedClient {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// The places of sockets whose clients are not admitted; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Places(Arc<Mutex<Taken>>);

#[derive(Debug, Default)]
struct Taken {
    free: usize,
    all: usize,
    /// If true, [`Places::take`] refuses every socket, even if places are free.
    is_closed: bool,
    by_source: HashMap<IpAddr, usize>,
    /// Sockets that wait for a PROXY header, by the order of their arrival. Dropping a sender displaces its socket.
    anonymous: BTreeMap<u64, oneshot::Sender<()>>,
    /// Number of sockets that were ever in `anonymous`.
    arrivals: u64,
}

impl Taken {
    /// Counts a place for the source. Returns `false` if it has too many.
    fn count(&mut self, source: IpAddr) -> bool {
        let share = self.all.div_ceil(SHARE);
        let most = if self.free > self.all / KEPT { share } else { share.min(FEW) };
        let has_room = self.by_source.get(&source).is_none_or(|count| *count < most);
        if has_room {
            *self.by_source.entry(source).or_default() += 1;
        }
        has_room
    }

    /// Displaces the oldest socket without a header if more of those wait than places are free. So they take at most half of the places
    /// that sockets with an address leave.
    fn displace_oldest(&mut self) {
        if self.anonymous.len() > self.free.max(1) {
            self.anonymous.pop_first();
        }
    }
}

impl Places {
    pub(super) fn new(places: usize) -> Self {
        Self(Arc::new(Mutex::new(Taken { free: places, all: places, ..Taken::default() })))
    }

    pub(super) fn set_closed(&self, is_closed: bool) {
        self.0.lock().is_closed = is_closed;
    }

    /// Frees the memory for addresses that have no place any more.
    pub(super) fn release(&self) {
        let by_source = &mut self.0.lock().by_source;
        by_source.shrink_to(2 * by_source.len());
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.0.lock().by_source.capacity()
    }

    /// Takes a place, or returns `None` if there is none for this address. Without an address only the total counts.
    pub(crate) fn take(&self, address: Option<IpAddr>) -> Option<Place> {
        let source = address.map(network);
        let mut taken = self.0.lock();
        let free = taken.free.checked_sub(1).filter(|_| !taken.is_closed)?;
        if source.is_some_and(|source| !taken.count(source)) {
            return None;
        }
        taken.free = free;
        taken.displace_oldest();
        Some(Place { places: self.clone(), source })
    }
}

/// A place, which is free again when the value is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    places: Places,
    source: Option<IpAddr>,
}

impl Place {
    /// Counts the socket as waiting for its PROXY header. Resolves when too many do so and this one is the oldest.
    ///
    /// Some load balancers send the header only with the first bytes of a client. Refusing new sockets instead would let the
    /// silent ones of one attacker keep out all clients.
    pub(crate) async fn displaced(&self) {
        let (sender, displaced) = oneshot::channel();
        let _waiting = Anonymous::enter(&self.places, sender);
        displaced.await.ok();
    }

    /// Counts the place for the address that a proxy names. Returns false if that has too many.
    pub(crate) fn assign(&mut self, address: IpAddr) -> bool {
        let source = network(address);
        self.source = self.places.0.lock().count(source).then_some(source);
        self.source.is_some()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.0.lock();
        taken.free += 1;
        let Some(source) = self.source else { return };
        let left = taken.by_source.get_mut(&source).map(|count| {
            *count -= 1;
            *count
        });
        if left == Some(0) {
            taken.by_source.remove(&source);
        }
    }
}

/// An entry of `Taken::anonymous`, which is removed when the value is dropped.
struct Anonymous<'a> {
    places: &'a Places,
    number: u64,
}

impl<'a> Anonymous<'a> {
    /// Adds an entry, and removes the oldest if there are too many.
    fn enter(places: &'a Places, sender: oneshot::Sender<()>) -> Self {
        let mut taken = places.0.lock();
        taken.arrivals += 1;
        let number = taken.arrivals;
        taken.anonymous.insert(number, sender);
        taken.displace_oldest();
        Self { places, number }
    }
}

impl Drop for Anonymous<'_> {
    fn drop(&mut self) {
        self.places.0.lock().anonymous.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_socket_whose_header_has_come_displaces_no_other() {
        let places = Places::new(4);
        let oldest = places.take(None).unwrap();
        let mut displaced = Box::pin(oldest.displaced());
        for _ in 0..10 {
            assert!(displaced.as_mut().now_or_never().is_none());
            assert!(places.take(None).unwrap().displaced().now_or_never().is_none());
        }
    }

    #[test]
    fn sockets_with_an_address_displace_those_without_a_header() {
        let places = Places::new(8);
        let silent: Vec<Place> = (0..4).map(|_| places.take(None).unwrap()).collect();
        let mut waiting: Vec<_> = silent.iter().map(|place| Box::pin(place.displaced())).collect();
        let mut count_waiting = || {
            waiting.retain_mut(|displaced| displaced.now_or_never().is_none());
            waiting.len()
        };
        assert_eq!(count_waiting(), 4);
        let _direct = [1, 2].map(|last| places.take(Some([192, 0, 2, last].into())).unwrap());
        assert_eq!(count_waiting(), 2);
    }

    #[test]
    fn one_address_leaves_places_for_others() {
        let places = Places::new(4);
        let take = |address: &str| places.take(Some(address.parse().unwrap()));
        let held = [take("2001:db8::1").unwrap(), take("2001:db8::2").unwrap()];
        assert!(take("2001:db8::3").is_none(), "its network has half of the places");
        let others = [take("192.0.2.1").unwrap(), places.take(None).unwrap()];
        assert!(take("192.0.2.2").is_none());
        drop(held);
        assert!(take("2001:db8::3").is_some());
        drop(others);
        assert!(places.0.lock().by_source.is_empty() && places.0.lock().free == 4);
    }

    #[test]
    fn a_hundred_addresses_leave_places_for_others() {
        let places = Places::new(5000);
        let take = |last: u8| places.take(Some([192, 0, 2, last].into()));
        let held: Vec<Place> = (0..100).flat_map(|last| std::iter::from_fn(move || take(last))).collect();
        assert_eq!(held.len(), 3750 + 98 * FEW);
        assert!(take(100).is_some());
    }

    #[test]
    fn one_address_behind_a_proxy_leaves_places_for_others_too() {
        let places = Places::new(4);
        let take = |address: &str| {
            let mut place = places.take(None).unwrap();
            place.assign(address.parse().unwrap()).then_some(place)
        };
        let held = [take("192.0.2.1").unwrap(), take("192.0.2.1").unwrap()];
        assert!(take("192.0.2.1").is_none() && take("192.0.2.2").is_some());
        drop(held);
        let taken = places.0.lock();
        assert!(taken.by_source.is_empty() && taken.free == 4);
    }
}
