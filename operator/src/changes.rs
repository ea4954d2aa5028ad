//! Which clusters have changed in the API server since a pass has read them.
//!
//! The watches of the controllers mark a cluster whenever one of its objects changes. A pass over a cluster that is not
//! marked may use what an earlier pass has read: an idle cluster costs no requests to the API server.
//!
//! An event can arrive late, but it is not lost silently: a watch that was interrupted is reported as an error, after
//! which every cluster that it watches counts as changed. What is not watched is found by the full read every [`FULL_READ`].

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;

use crate::context::Key;

/// Time after which a pass reads its inputs again although nothing has changed.
pub(crate) const FULL_READ: Duration = Duration::from_mins(10);

/// Counters of changes.
#[derive(Debug, Default)]
pub(crate) struct Changes(Mutex<Marks>);

#[derive(Debug, Default)]
struct Marks {
    /// Number of the last mark.
    last: u64,
    /// Number of the last mark of all clusters, in one namespace or (absent) in all of them.
    all: HashMap<Option<String>, u64>,
    /// Number of the last mark, by cluster.
    clusters: HashMap<Key, u64>,
    /// Clusters for which a pass was asked for and has not begun.
    woken: HashSet<Key>,
}

impl Changes {
    /// Notes a change of an object of this cluster.
    pub(crate) fn mark(&self, namespace: &str, name: &str) {
        let mut marks = self.0.lock();
        marks.last += 1;
        let number = marks.last;
        marks.clusters.insert((namespace.to_owned(), name.to_owned()), number);
    }

    /// Notes that objects of any cluster in the namespace, or in any namespace, may have changed.
    pub(crate) fn mark_all(&self, namespace: Option<&str>) {
        let mut marks = self.0.lock();
        marks.last += 1;
        let number = marks.last;
        marks.all.insert(namespace.map(str::to_owned), number);
    }

    /// Returns whether a pass over the cluster must be asked for: none was since the last one began. Each request would
    /// postpone it by the debounce, so changes that follow each other closely would keep it from ever beginning.
    pub(crate) fn wake(&self, key: Key) -> bool {
        self.0.lock().woken.insert(key)
    }

    /// Notes that a pass over the cluster begins.
    pub(crate) fn rearm(&self, key: &Key) {
        self.0.lock().woken.remove(key);
    }

    /// Returns the number of the last change of a cluster. While it stays the same, nothing was marked.
    pub(crate) fn of(&self, key: &Key) -> u64 {
        let marks = self.0.lock();
        let all = [None, Some(key.0.clone())].map(|namespace| marks.all.get(&namespace));
        all.into_iter().chain([marks.clusters.get(key)]).flatten().copied().max().unwrap_or_default()
    }

    /// Forgets the clusters for which `exists` returns false.
    pub(crate) fn retain(&self, exists: impl Fn(&Key) -> bool) {
        let mut marks = self.0.lock();
        marks.clusters.retain(|key, _| exists(key));
        marks.woken.retain(exists);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_changes_one_cluster_or_all() {
        let changes = Changes::default();
        let (one, other) = (("a".into(), "one".into()), ("a".into(), "other".into()));
        let before = (changes.of(&one), changes.of(&other));
        changes.mark("a", "one");
        let marked = (changes.of(&one), changes.of(&other));
        assert!(marked.0 != before.0 && marked.1 == before.1);
        changes.mark_all(Some("b"));
        assert_eq!((changes.of(&one), changes.of(&other)), marked, "a mark of another namespace");
        for namespace in [Some("a"), None] {
            let marked = (changes.of(&one), changes.of(&other));
            changes.mark_all(namespace);
            assert!(changes.of(&one) != marked.0 && changes.of(&other) != marked.1);
        }
        let all = changes.of(&one);
        changes.mark("a", "one");
        assert_ne!(changes.of(&one), all, "a mark after one of all counts");
    }
}
