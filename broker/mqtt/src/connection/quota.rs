//! The quotas of users: what all their clients take of this node together.
//!
//! Each connection of such a user has a [`Seat`] in its account. Invariant: an account outlives its connections until its
//! buckets are full, so that a client gains nothing by connecting again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use covey_codec::MqttStr;
use covey_contract::access::Quotas;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::guard::Principal;
use super::pace::rate;
use super::shared_rate::{SharedRate, Unit};

/// Accounts by user name. Only users of the access document have quotas, which bounds their number.
#[derive(Default)]
pub(super) struct Accounts(Mutex<HashMap<Box<str>, Arc<Mutex<Account>>>>);

#[derive(Debug, Default)]
struct Account {
    quotas: Quotas,
    /// Connections by client id. There are several while one takes over from another, which counts as one client. A hash
    /// map would keep its largest size for as long as the user has one client.
    clients: BTreeMap<MqttStr, usize>,
    /// Those of the quotas of publishes and bytes that are set.
    rates: Vec<Arc<SharedRate>>,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(super) struct Seat {
    account: Arc<Mutex<Account>>,
    client_id: MqttStr,
}

/// The user has as many clients as it may have.
pub(super) struct Full;

impl Accounts {
    /// Counts a new client. Returns no seat if its user has no quotas.
    pub(super) fn admit(&self, user: &impl Principal, client_id: &MqttStr) -> Result<Option<Seat>, Full> {
        let Some(shared) = self.account(user) else { return Ok(None) };
        let mut account = shared.lock();
        let is_full = account.quotas.connections.is_some_and(|most| account.clients.len() >= most.get() as usize);
        if is_full && !account.clients.contains_key(client_id) {
            return Err(Full);
        }
        Ok(Some(Seat::new(&shared, &mut account, client_id)))
    }

    /// Counts a client that is connected already, after its user's quotas have changed.
    pub(super) fn keep(&self, user: &impl Principal, client_id: &MqttStr) -> Option<Seat> {
        self.account(user).map(|shared| Seat::new(&shared, &mut shared.lock(), client_id))
    }

    /// Frees the accounts that have no connection and whose buckets are full.
    pub(super) fn release(&self) {
        let (mut accounts, now) = (self.0.lock(), Instant::now());
        let has_recovered = |account: &Account| account.rates.iter().all(|rate| rate.is_full(now));
        accounts.retain(|_, account| Arc::strong_count(account) > 1 || !has_recovered(&account.lock()));
        let room = 2 * accounts.len();
        accounts.shrink_to(room);
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.0.lock().capacity()
    }

    /// Returns the account of a user, with its present quotas.
    fn account(&self, user: &impl Principal) -> Option<Arc<Mutex<Account>>> {
        let (quotas, now) = (user.quotas()?, Instant::now());
        let mut accounts = self.0.lock();
        let shared = accounts.entry(user.name().into()).or_default();
        let mut account = shared.lock();
        if account.quotas != quotas {
            account.quotas = quotas;
            let full = |(per_second, unit): (Option<_>, _)| Some(SharedRate::full(rate(per_second?), unit, now));
            let limits = [(quotas.publishes_per_second, Unit::Packets), (quotas.bytes_per_second, Unit::Bytes)];
            account.rates = limits.into_iter().filter_map(full).collect();
        }
        Some(shared.clone())
    }
}

impl Seat {
    /// `account` is the locked content of `shared`.
    fn new(shared: &Arc<Mutex<Account>>, account: &mut Account, client_id: &MqttStr) -> Self {
        *account.clients.entry(client_id.clone()).or_default() += 1;
        Self { account: shared.clone(), client_id: client_id.clone() }
    }

    /// Returns the buckets of the user's present quotas.
    pub(super) fn rates(&self) -> Vec<Arc<SharedRate>> {
        self.account.lock().rates.clone()
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let clients = &mut self.account.lock().clients;
        match clients.get_mut(&self.client_id) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(clients.remove(&self.client_id)),
        }
    }
}
