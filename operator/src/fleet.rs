//! Limits how many clusters replace pods at the same time, so that a new operator, which may change the image of all
//! clusters, does not take a node of each at once. A cluster whose rollout has stopped keeps its turn: the next one would
//! probably fail in the same way. Pods that do not run their broker are replaced without a turn.
//!
//! The operator forgets the turns when it restarts, and an earlier operator may have evicted a pod a moment ago. Therefore
//! every cluster counts as one that replaces pods until a pass has looked at it.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::Key;

/// Time in which a pod that an earlier operator has evicted stops and starts again.
const REPLACEMENT: Duration = Duration::from_mins(5);

/// The clusters that replace pods now.
#[derive(Debug)]
pub struct Fleet {
    /// Number of clusters that may replace pods at the same time.
    most: usize,
    turns: Mutex<Turns>,
    /// When this operator began to work.
    started: Instant,
}

#[derive(Debug, Default)]
struct Turns {
    /// Clusters that existed when the operator started and may have a pod out since then.
    unknown: BTreeSet<Key>,
    /// The other clusters that replace pods. The first ones have a turn, and the others wait for them.
    queue: Vec<Key>,
}

impl Turns {
    /// Returns the clusters that are to be done before this one, the first `most` of them.
    fn before(&self, key: &Key, most: usize) -> Vec<String> {
        let ahead = self.queue.iter().take_while(|one| *one != key);
        let all = self.unknown.iter().filter(|one| *one != key).chain(ahead);
        all.take(most).map(|(namespace, name)| format!("{namespace}/{name}")).collect()
    }
}

impl Fleet {
    /// Creates a fleet in which `most` clusters may replace pods at the same time.
    pub fn new(most: usize) -> Self {
        Self { most, turns: Mutex::default(), started: Instant::now() }
    }

    /// Returns whether a pod that is missing may have been evicted by an earlier operator.
    pub(crate) fn is_new(&self) -> bool {
        self.started.elapsed() < REPLACEMENT
    }

    /// Notes the clusters that exist when the operator starts.
    pub(crate) fn expect(&self, clusters: impl IntoIterator<Item = Key>) {
        self.turns.lock().unknown.extend(clusters);
    }

    /// Returns whether the cluster may have a pod out since before the operator started.
    pub(crate) fn is_unknown(&self, key: &Key) -> bool {
        self.turns.lock().unknown.contains(key)
    }

    /// Takes a turn for a cluster, or queues it up, until [`Fleet::leave`].
    ///
    /// # Errors
    /// The clusters that have a turn, as `namespace/name`, if none is free.
    pub fn enter(&self, key: &Key) -> Result<(), Vec<String>> {
        let mut turns = self.turns.lock();
        turns.unknown.remove(key);
        if !turns.queue.contains(key) {
            turns.queue.push(key.clone());
        }
        let before = turns.before(key, self.most);
        if before.len() < self.most { Ok(()) } else { Err(before) }
    }

    /// Returns the clusters that hold up this one, as [`Fleet::enter`] would; none if it has a turn.
    pub(crate) fn held_up_by(&self, key: &Key) -> Option<Vec<String>> {
        let turns = self.turns.lock();
        let before = turns.before(key, self.most);
        (before.len() >= self.most && !turns.unknown.contains(key)).then_some(before)
    }

    /// Releases the turns of clusters for which `exists` returns false.
    pub(crate) fn retain(&self, exists: impl Fn(&Key) -> bool) {
        let mut turns = self.turns.lock();
        turns.unknown.retain(&exists);
        turns.queue.retain(exists);
    }

    /// Releases the turn of a cluster.
    pub fn leave(&self, key: &Key) {
        self.retain(|one| one != key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        ("iot".into(), name.into())
    }

    #[test]
    fn a_cluster_waits_for_the_others_and_goes_on_with_its_own_rollout() {
        let fleet = Fleet::new(2);
        assert_eq!(fleet.enter(&key("a")), Ok(()));
        assert_eq!(fleet.enter(&key("b")), Ok(()));
        let others = vec!["iot/a".to_owned(), "iot/b".to_owned()];
        assert_eq!(fleet.enter(&key("c")), Err(others.clone()));
        assert_eq!(fleet.held_up_by(&key("d")), Some(others));
        assert_eq!(fleet.held_up_by(&key("b")), None);
        assert_eq!(fleet.enter(&key("a")), Ok(()));
        fleet.leave(&key("a"));
        assert_eq!(fleet.enter(&key("c")), Ok(()));
        assert!(fleet.enter(&key("a")).is_err());
    }

    #[test]
    fn after_a_restart_no_cluster_begins_before_a_pass_has_looked_at_all_others() {
        let fleet = Fleet::new(1);
        fleet.expect([key("a"), key("b"), key("c")]);
        assert_eq!(fleet.enter(&key("a")), Err(vec!["iot/b".to_owned()]));
        fleet.leave(&key("b"));
        assert_eq!(fleet.enter(&key("a")), Err(vec!["iot/c".to_owned()]), "it may have a pod out");
        assert_eq!(fleet.held_up_by(&key("c")), None);
        // Its pod is back. It queues up behind the one that waits already, and both go on, one after the other.
        assert_eq!(fleet.enter(&key("c")), Err(vec!["iot/a".to_owned()]));
        assert_eq!(fleet.enter(&key("a")), Ok(()));
        fleet.leave(&key("a"));
        assert_eq!(fleet.enter(&key("c")), Ok(()));
    }
}
