//! Closes the clients that hold the most bytes while the process is short of memory (docs/adr/0083-eviction-by-user.md).
//!
//! The [`Budget`](crate::budget::Budget) leaves each connection an allowance, and it sees neither TLS nor the kernel. With thousands of
//! sockets those bytes exceed the memory. The kernel fills its buffers whether or not the task of a client runs, so an eviction
//! waits for no such task: it measures and resets the sockets from the thread of its caller.

mod footprint;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::net::TcpStream;

pub(crate) use self::footprint::Footprint;

/// Bytes below which a client is never evicted, and a socket never reset.
pub(crate) const MIN_BYTES: usize = 4 << 10;

/// The clients of one node, from the accept to the close; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Eviction {
    /// Those that have left stay until the next [`Eviction::census`].
    clients: Arc<Mutex<Vec<Weak<Footprint>>>>,
}

/// Totals over all clients of a node. They leave out the buffers in the kernel, which would take system calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Census {
    /// Their number, admitted or not.
    pub clients: usize,
    /// An estimate of the received bytes that their TLS sessions hold.
    pub tls_bytes: usize,
    /// An estimate of the bytes of the access rules that came with their logins.
    pub rule_bytes: usize,
    /// Bytes that they have allocated for the rest of large packets. Those are not resident yet.
    pub reserved_bytes: usize,
}

/// The goal of one eviction. The eviction ends when it has freed `excess`, or when only `tolerated` is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    /// Bytes to free.
    pub excess: usize,
    /// Bytes that the remaining clients may hold together, besides those that hold less than 4 KiB.
    pub tolerated: usize,
}

/// The bytes of one client at the time of an eviction.
#[derive(Debug)]
struct Measured<C> {
    user: u32,
    bytes: usize,
    /// The part of `bytes` that is room for the rest of a large packet.
    reserved: usize,
    client: C,
}

impl Eviction {
    /// Adds a client. `socket` is `None` if its stream is not in the kernel.
    pub(crate) fn register(&self, socket: Option<TcpStream>) -> Arc<Footprint> {
        let footprint = Arc::new(Footprint::new(socket));
        self.clients.lock().push(Arc::downgrade(&footprint));
        footprint
    }

    /// Counts the clients, and forgets those that have left. Call it at intervals: until then each of those keeps 120 bytes.
    pub fn census(&self) -> Census {
        let (mut clients, mut census) = (self.clients.lock(), Census::default());
        clients.retain(|client| {
            let Some(client) = client.upgrade() else { return false };
            census.clients += 1;
            census.tls_bytes += client.tls_bytes();
            census.rule_bytes += client.rule_bytes();
            census.reserved_bytes += client.reserved_bytes();
            true
        });
        clients.shrink_to(2 * census.clients);
        census
    }

    /// Evicts clients until the demand is met, and returns their number. Their bytes in the kernel are free when it returns, and those in
    /// the process after the next turn of their tasks.
    ///
    /// This blocks for one system call for each client, and for three more for each that it resets.
    pub fn evict(&self, demand: Demand) -> usize {
        let clients: Vec<_> = self.clients.lock().iter().filter_map(Weak::upgrade).collect();
        let mut measured = Vec::with_capacity(clients.len());
        for client in &clients {
            if client.is_evicted() {
                // More bytes may have arrived, while its task still waits for a turn.
                client.reset_unless_empty();
            } else {
                let (user, bytes, reserved) = (client.user(), client.bytes(), client.reserved_bytes());
                measured.push(Measured { user, bytes, reserved, client });
            }
        }
        let victims = victims(measured, demand);
        // All are marked first: that stops their growth at once, while a reset takes tens of microseconds.
        for victim in &victims {
            victim.client.evict(victim.bytes);
        }
        for victim in &victims {
            victim.client.reset_unless_empty();
        }
        victims.len()
    }
}

/// Chooses the clients to evict. The next one is always the largest client of the user whose clients hold the most. So a user with
/// thousands of small, stalled clients does not displace the one consumer of another user that has a full window.
fn victims<C>(mut clients: Vec<Measured<C>>, demand: Demand) -> Vec<Measured<C>> {
    // Small clients do not count, or thousands of them would displace all others.
    clients.retain(|client| client.bytes >= MIN_BYTES);
    let (mut excess, mut total) = (demand.excess, clients.iter().map(|client| client.bytes).sum::<usize>());
    clients.sort_unstable_by_key(|client| (client.user, client.bytes));
    // The rank of a client is what its user holds once the larger clients of that user are gone.
    let (mut ranked, mut user, mut sum) = (Vec::with_capacity(clients.len()), None, 0);
    for client in clients {
        if user.replace(client.user) != Some(client.user) {
            sum = 0;
        }
        sum += client.bytes;
        ranked.push((sum, client));
    }
    ranked.sort_unstable_by_key(|(rank, _)| Reverse(*rank));
    let mut victims = Vec::new();
    for (_, client) in ranked {
        if excess == 0 || total <= demand.tolerated {
            break;
        }
        // Reserved room does not count as freed, because the next large packet takes it at once.
        excess = excess.saturating_sub(client.bytes.saturating_sub(client.reserved));
        total -= client.bytes;
        victims.push(client);
    }
    victims
}
