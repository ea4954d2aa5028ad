//! What was read of users, and the grants of connected clients.
//!
//! Invariant: the entries are charged at most [`BYTES`] bytes. An entry whose grant a connection holds is not removed to
//! make room.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_core::access::Rules;
use covey_core::capacity::Shrink as _;
use tokio::time::Instant;

use crate::access::hash::Hash;
use crate::access::user_source::{Client, Grant};

/// Bytes of memory for all entries: about 40,000 clients with ten topics each.
const BYTES: usize = 64 << 20;
/// Bytes that an entry is charged besides its texts and rules. More than half of the places of the map can be empty, and each
/// of three `Arc`s has two counts.
const ENTRY_BYTES: usize = 3 * size_of::<(Key, Entry)>() + size_of::<(Grant, Rules)>() + 6 * size_of::<usize>();
/// Bytes that are freed besides the room for a new user, so that the cache is not searched for each one.
const SPARE_BYTES: usize = 256 << 10;
/// Bytes of outdated users from which one look at the cache forgets no more.
const FORGOTTEN_BYTES: usize = 1 << 20;
/// Pause after a search that has found too little to forget. Such a search looks at every entry, which takes milliseconds.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// Time until a user is read again that could not be read.
const RETRY: Duration = Duration::from_secs(5);

/// A client, as far as queries ask for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) username: String,
    pub(super) client_id: String,
    /// IPv4 addresses are not mapped into IPv6.
    pub(super) peer: IpAddr,
}

impl Key {
    pub(super) fn of(client: &Client<'_>) -> Self {
        let (username, client_id) = (client.username.to_owned(), client.client_id.to_owned());
        Self { username, client_id, peer: client.peer.to_canonical() }
    }
}

/// The password hash and the rules that the database returned for one client.
pub(super) struct Answer {
    pub(super) hash: Hash,
    pub(super) rules: Rules,
    /// A time before the query for the rules was sent.
    pub(super) asked: Instant,
}

/// What was read of a user.
pub(super) struct Entry {
    hash: Hash,
    /// Bytes that it is charged, with its key.
    bytes: usize,
    /// When its rules were asked for.
    read: Instant,
    /// When it is to be read again.
    due: Instant,
    grant: Arc<Grant>,
}

impl Entry {
    fn is_used(&self) -> bool {
        Arc::strong_count(&self.grant) > 1
    }
}

/// Users by the client that they were read for.
#[derive(Default)]
pub(super) struct Cache {
    entries: HashMap<Key, Entry>,
    /// Bytes that all entries are charged.
    bytes: usize,
    /// When a search for room has last found too little.
    exhausted: Option<Instant>,
}

impl Cache {
    /// Returns hash and grant of a client that was read less than `ttl` ago.
    pub(super) fn fresh(&self, key: &Key, ttl: Duration) -> Option<(Hash, Arc<Grant>)> {
        let entry = self.entries.get(key).filter(|entry| entry.read.elapsed() < ttl)?;
        Some((entry.hash.clone(), entry.grant.clone()))
    }

    /// Returns whether a connection holds the grant of a client.
    pub(super) fn is_used(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(Entry::is_used)
    }

    /// Keeps what was read of a client until it is `ttl` old. Returns the grant, and whether that of connected clients has
    /// changed. There is no grant if there is no room; one that a connected client has is then taken back, since its rules are
    /// no longer those in the database. An entry whose rules were asked for later than these stays as it is.
    pub(super) fn put(&mut self, key: &Key, answer: Answer, ttl: Duration) -> (Option<Arc<Grant>>, bool) {
        let Answer { hash, rules, asked } = answer;
        if let Some(newer) = self.entries.get(key).filter(|entry| entry.read > asked) {
            return (Some(newer.grant.clone()), false);
        }
        let is_connected = self.is_used(key);
        let known = self.entries.get(key).map(|entry| (entry.bytes, entry.grant.clone()));
        let former = known.as_ref().map_or(0, |(bytes, _)| *bytes);
        let bytes = ENTRY_BYTES + key.username.len() + key.client_id.len() + hash.bytes() + rules.bytes();
        // A refused login is repeated, but a connected client without room is disconnected.
        let may_search = is_connected || self.exhausted.is_none_or(|exhausted| exhausted.elapsed() >= SEARCH_PAUSE);
        if self.bytes - former + bytes > BYTES && may_search {
            self.make_room(self.bytes - former + bytes - BYTES + SPARE_BYTES, key);
        }
        if self.bytes - former + bytes > BYTES {
            self.revoke(key);
            return (None, is_connected);
        }
        self.bytes = self.bytes - former + bytes;
        let is_changed = known.as_ref().is_some_and(|(_, grant)| grant.rules().as_deref() != Some(&rules));
        let grant = match known {
            Some((_, grant)) => {
                if is_changed {
                    grant.set(Some(rules));
                }
                grant
            }
            None => Grant::new(rules),
        };
        let (read, due) = (asked, Instant::now() + ttl);
        self.entries.insert(key.clone(), Entry { hash, bytes, read, due, grant: grant.clone() });
        (Some(grant), is_changed && is_connected)
    }

    /// Returns the connected clients that are to be read again, and forgets some of the others. Those that have been due for the longest
    /// time come first: a query that times out ends a round, and must not keep the same clients from their turn each time.
    pub(super) fn due(&mut self) -> Vec<Key> {
        let now = Instant::now();
        self.forget_unused(FORGOTTEN_BYTES, |_, entry| entry.due <= now);
        let mut due: Vec<_> = self.entries.iter().filter(|(_, entry)| entry.due <= now && entry.is_used()).collect();
        due.sort_by_cached_key(|(_, entry)| entry.due);
        due.into_iter().map(|(key, _)| key.clone()).collect()
    }

    /// Keeps the rules of a client that could not be read.
    pub(super) fn postpone(&mut self, key: &Key) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.due = Instant::now() + RETRY;
        }
    }

    /// Takes back the grant of a client whose user is gone, or has no room.
    pub(super) fn revoke(&mut self, key: &Key) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= entry.bytes;
            entry.grant.set(None);
        }
    }

    /// Tries to free `bytes` for the entry of `key`.
    fn make_room(&mut self, bytes: usize, key: &Key) {
        let before = self.bytes;
        self.forget_unused(bytes, |other, _| other != key);
        self.exhausted = (before - self.bytes < bytes).then(Instant::now);
    }

    /// Forgets entries that no connection uses and that `may_go`, until they have had `bytes` together.
    fn forget_unused(&mut self, bytes: usize, may_go: impl Fn(&Key, &Entry) -> bool) {
        let mut freed = 0;
        for (_, entry) in self.entries.extract_if(|key, entry| may_go(key, entry) && !entry.is_used()) {
            freed += entry.bytes;
            if freed >= bytes {
                break;
            }
        }
        self.bytes -= freed;
        self.entries.shrink_if_sparse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::emqx::superuser;
    use crate::access::users::compile_rules;

    const TTL: Duration = Duration::from_mins(1);

    fn key(number: usize) -> Key {
        Key { username: "ann".into(), client_id: format!("c{number}"), peer: [192, 0, 2, 1].into() }
    }

    fn answer(topics: Vec<String>) -> Answer {
        let hash = Hash::new("$md5$salt=prefix$$AP8A/wD/AP8A/wD/AP8A/w").unwrap();
        let mut user = superuser("ann");
        user.rules[0].topics = topics;
        Answer { hash, rules: compile_rules(&user).unwrap(), asked: Instant::now() }
    }

    fn put_topics(cache: &mut Cache, number: usize, topics: Vec<String>) -> (Option<Arc<Grant>>, bool) {
        cache.put(&key(number), answer(topics), TTL)
    }

    /// Keeps a user whose topics have this many bytes.
    fn put(cache: &mut Cache, number: usize, bytes: usize) -> (Option<Arc<Grant>>, bool) {
        let lengths = (0..bytes).step_by(60_000).map(|before| (bytes - before).min(60_000));
        put_topics(cache, number, lengths.map(|length| "x".repeat(length)).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_is_fresh_until_its_ttl_and_is_kept_while_it_is_used() {
        let mut cache = Cache::default();
        let used = put(&mut cache, 1, 10).0.unwrap();
        put(&mut cache, 2, 10).0.unwrap();
        assert!(cache.fresh(&key(1), TTL).is_some() && cache.due().is_empty());
        tokio::time::advance(TTL).await;
        assert!(cache.fresh(&key(1), TTL).is_none());
        assert_eq!(cache.due(), [key(1)], "no connection uses the other one");
        cache.postpone(&key(1));
        assert!(cache.due().is_empty() && cache.fresh(&key(1), TTL).is_none());
        let (same, is_changed) = put(&mut cache, 1, 10);
        assert!(Arc::ptr_eq(&used, &same.unwrap()) && !is_changed);
        assert!(put(&mut cache, 1, 11).1);
        cache.revoke(&key(1));
        assert!(used.rules().is_none());
        assert_eq!((cache.entries.len(), cache.bytes), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_could_not_be_read_have_their_next_turn_after_all_others() {
        let mut cache = Cache::default();
        let _connected: Vec<_> = (0..50).map(|number| put(&mut cache, number, 10)).collect();
        tokio::time::advance(TTL).await;
        let slow = cache.due().swap_remove(0);
        cache.postpone(&slow);
        tokio::time::advance(RETRY).await;
        assert_eq!(cache.due().last(), Some(&slow));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_does_not_replace_that_to_a_later_query() {
        let (mut cache, late) = (Cache::default(), answer(vec!["old".into()]));
        tokio::time::advance(Duration::from_secs(1)).await;
        let grant = put_topics(&mut cache, 1, vec!["new".into()]).0.unwrap();
        let rules = grant.rules();
        assert!(!cache.put(&key(1), late, TTL).1);
        assert_eq!(grant.rules(), rules);
    }

    #[tokio::test]
    async fn new_rules_of_a_client_that_is_not_connected_are_no_change_for_connections() {
        let mut cache = Cache::default();
        for bytes in [10, 11, BYTES] {
            assert!(!put(&mut cache, 1, bytes).1, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_bounded_and_connected_clients_keep_their_place() {
        let mut cache = Cache::default();
        let quarter = BYTES / 4;
        let mut used: Vec<_> = (0..3).filter_map(|number| put(&mut cache, number, quarter).0).collect();
        for number in 3..6 {
            assert!(put(&mut cache, number, quarter / 2).0.is_some());
            assert!(cache.bytes <= BYTES);
        }
        assert!(put(&mut cache, 6, quarter * 2).0.is_none());
        assert!((0..3).all(|number| cache.fresh(&key(number), TTL).is_some()));
        used.clear();
        assert!(put(&mut cache, 6, quarter * 2).0.is_none(), "each refused login would search the whole cache");
        tokio::time::advance(SEARCH_PAUSE).await;
        assert!(put(&mut cache, 6, quarter * 2).0.is_some());
        assert!(cache.bytes <= BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connected_client_gets_room_also_just_after_a_refused_login() {
        let mut cache = Cache::default();
        let third = BYTES / 3;
        let [_connected, leaving] = [1, 2].map(|number| put(&mut cache, number, third).0.unwrap());
        assert!(put(&mut cache, 3, third).0.is_none());
        drop(leaving);
        assert!(put(&mut cache, 1, 2 * third).0.is_some());
    }

    #[tokio::test]
    async fn a_full_cache_holds_about_its_limit() {
        for topics in [vec![], vec!["a/{clientId}".to_owned(); 10], vec!["{clientId}".to_owned() + &"/".repeat(490)]] {
            let mut cache = Cache::default();
            let held = allocation_counter::measure(|| {
                for number in 0..150_000 {
                    put_topics(&mut cache, number, topics.clone());
                }
            });
            let held = usize::try_from(held.bytes_current).unwrap();
            assert!((BYTES / 2..=BYTES).contains(&held), "{} MiB for {topics:?}", held >> 20);
        }
    }

    #[tokio::test]
    async fn forty_thousand_connected_clients_with_ten_topics_have_room() {
        let mut cache = Cache::default();
        let topics: Vec<String> = (0..10).map(|number| format!("site/{{clientId}}/sensor/{number}")).collect();
        let grants: Vec<_> =
            (0..40_000).filter_map(|number| put_topics(&mut cache, number, topics.clone()).0).collect();
        assert_eq!(grants.len(), 40_000);
    }

    #[tokio::test(start_paused = true)]
    async fn one_step_forgets_only_a_part_of_a_full_cache() {
        let mut cache = Cache::default();
        for number in 0..50_000 {
            let before = cache.entries.len();
            put(&mut cache, number, 1400).0.unwrap();
            assert!(cache.entries.len() + 200 > before && cache.bytes <= BYTES, "{number}");
        }
        tokio::time::advance(TTL).await;
        while let before @ 1.. = cache.entries.len() {
            assert_eq!(cache.due(), []);
            assert!((1..1000).contains(&(before - cache.entries.len())));
        }
        assert_eq!(cache.bytes, 0);
        assert!(cache.entries.capacity() <= 256, "{} places are kept", cache.entries.capacity());
    }

    #[tokio::test]
    async fn rules_that_grow_beyond_the_room_end_their_client_and_no_other() {
        let mut cache = Cache::default();
        let half = BYTES / 2;
        let grants = [1, 2].map(|number| put(&mut cache, number, half / 2).0.unwrap());
        let (grant, is_changed) = put(&mut cache, 1, half);
        assert!(Arc::ptr_eq(&grant.unwrap(), &grants[0]) && is_changed);
        let (grant, is_changed) = put(&mut cache, 2, half);
        assert!(grant.is_none() && is_changed && cache.bytes <= BYTES);
        assert!(grants[0].rules().is_some() && grants[1].rules().is_none());
    }
}
