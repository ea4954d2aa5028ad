//! The passwords that have matched a hash, each for the network from which it came.
//!
//! The cache is asked before the limit of failures, so that one client cannot lock out all others of its network. An entry therefore has
//! its own limit: it answers at most [`MAX_GUESSES`] different wrong passwords (docs/adr/0087-guesses-at-the-cache.md).

use std::collections::HashMap;
use std::mem;

/// Entries in one generation. There are two generations.
const GENERATION: usize = 32_768;
/// Different wrong passwords after which an entry is removed. Devices with an outdated password repeat the same one.
const MAX_GUESSES: usize = 20;

/// A MAC under the key of this process, cut to 128 bits.
pub(super) type Digest = [u8; 16];

/// A login, as the cache sees it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket {
    /// Of the user name, the hash and the network.
    pub(super) account: Digest,
    /// Of the account and the password.
    pub(super) password: Digest,
}

/// Evicts entries that were not looked up during the last [`GENERATION`] to 2 × [`GENERATION`] insertions.
#[derive(Default)]
pub(super) struct PasswordCache {
    /// Entries that were inserted or looked up since the last rotation, by account.
    young: HashMap<Digest, Entry>,
    /// The previous generation, less the entries that were looked up since.
    old: HashMap<Digest, Entry>,
}

struct Entry {
    password: Digest,
    /// The first bytes of the digest of each wrong password.
    guesses: Vec<[u8; 4]>,
}

impl PasswordCache {
    /// Notes a password that has matched its hash.
    pub(super) fn insert(&mut self, ticket: Ticket) {
        self.put(ticket.account, Entry { password: ticket.password, guesses: Vec::new() });
    }

    /// Returns whether the password has matched before. Otherwise it counts as a guess.
    pub(super) fn admits(&mut self, ticket: Ticket) -> bool {
        let found = self.young.remove(&ticket.account).or_else(|| self.old.remove(&ticket.account));
        let Some(mut entry) = found else { return false };
        let (is_right, [a, b, c, d, ..]) = (entry.password == ticket.password, ticket.password);
        if !is_right && !entry.guesses.contains(&[a, b, c, d]) {
            entry.guesses.push([a, b, c, d]);
        }
        if entry.guesses.len() < MAX_GUESSES {
            self.put(ticket.account, entry);
        }
        is_right
    }

    fn put(&mut self, account: Digest, entry: Entry) {
        if self.young.len() >= GENERATION {
            self.old = mem::take(&mut self.young);
        }
        self.old.remove(&account);
        self.young.insert(account, entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(account: usize, password: usize) -> Ticket {
        let [account, password] = [account, password].map(|number| (number as u128).to_le_bytes());
        Ticket { account, password }
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_what_is_used() {
        let mut cache = PasswordCache::default();
        for account in 0..5 * GENERATION {
            cache.insert(ticket(account, 0));
            assert!(cache.admits(ticket(0, 0)), "lost after {account}");
            assert!(cache.young.len() + cache.old.len() <= 2 * GENERATION);
        }
        assert!(!cache.admits(ticket(1, 0)));
    }

    #[test]
    fn a_right_password_between_guesses_does_not_allow_more_of_them() {
        let mut cache = PasswordCache::default();
        cache.insert(ticket(0, 0));
        for guess in 1..=MAX_GUESSES {
            assert!(cache.admits(ticket(0, 0)) && !cache.admits(ticket(0, guess)), "guess {guess}");
        }
        assert!(!cache.admits(ticket(0, 0)));
    }
}
