//! Bans clients that connect again and again (`mqtt.flapping`).
//!
//! Only connections that were accepted count, by user name and client id. So strangers cannot have a client banned, and
//! neither do its own retries during an outage. Invariant: at most [`CLIENTS`] clients are tracked, each in a fixed size.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use covey_contract::config::Flapping;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Clients that are tracked. Further ones are not counted until there is room.
const CLIENTS: usize = 50_000;
/// Time in which connections count together, from the first one on.
const WINDOW: Duration = Duration::from_mins(1);

/// The recent connections of the clients of a node.
pub(super) struct Detector {
    settings: Flapping,
    /// Has a random key, so that a client cannot choose names with the hash of another.
    hasher: RandomState,
    /// By the hash of user name and client id.
    clients: Mutex<HashMap<u64, Recent>>,
}

#[derive(Clone, Copy)]
struct Recent {
    connects: u32,
    is_banned: bool,
    /// End of the window, or of the ban.
    ends: Instant,
}

impl Detector {
    pub(super) fn new(settings: Flapping) -> Self {
        Self { settings, hasher: RandomState::new(), clients: Mutex::default() }
    }

    /// Returns whether the client is refused. The first attempt too many begins its ban; later ones do not extend it.
    pub(super) fn refuses(&self, username: &str, client_id: &str) -> bool {
        let (key, now) = (self.hasher.hash_one((username, client_id)), Instant::now());
        let mut clients = self.clients.lock();
        let Some(recent) = clients.get_mut(&key).filter(|recent| now < recent.ends) else { return false };
        if !recent.is_banned && recent.connects >= self.settings.connects_per_minute {
            (recent.is_banned, recent.ends) = (true, now + self.settings.ban);
        }
        recent.is_banned
    }

    /// Counts a connection that was accepted.
    pub(super) fn count(&self, username: &str, client_id: &str) {
        let (key, now) = (self.hasher.hash_one((username, client_id)), Instant::now());
        let mut clients = self.clients.lock();
        if let Some(recent) = clients.get_mut(&key).filter(|recent| now < recent.ends) {
            recent.connects += 1;
        } else if clients.len() < CLIENTS {
            clients.insert(key, Recent { connects: 1, is_banned: false, ends: now + WINDOW });
        }
    }

    /// Forgets the clients whose window or ban has ended.
    pub(super) fn release(&self) {
        let (mut clients, now) = (self.clients.lock(), Instant::now());
        clients.retain(|_, recent| now < recent.ends);
        let room = 2 * clients.len();
        clients.shrink_to(room);
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.clients.lock().capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_client_ids_neither_fill_the_memory_nor_lift_a_ban() {
        let detector = Detector::new(Flapping { connects_per_minute: 1, ban: 5 * WINDOW });
        (0..=CLIENTS).for_each(|number| detector.count("ann", &number.to_string()));
        assert!(detector.refuses("ann", "0"));
        assert_eq!(detector.clients.lock().len(), CLIENTS);
        tokio::time::advance(WINDOW).await;
        detector.release();
        detector.count("bob", "0");
        assert_eq!(detector.clients.lock().len(), 2);
        assert!(detector.refuses("ann", "0") && !detector.refuses("ann", "1"));
    }
}
