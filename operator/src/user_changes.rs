//! Which users and Secrets with passwords have changed since a pass over their cluster has read them.
//!
//! The watches of the controllers note them. A cluster can have ten thousand users: reading all of them again would take
//! seconds after each changed rule.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;

use crate::context::Key;

/// An object that belongs to a user, by its key ([`crate::user::guest::qualified`]).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UserObject {
    /// An `MqttUser`.
    User(String),
    /// A Secret that has the label of a user, or a part of the access document.
    Secret(String),
}

/// Changed objects with the resourceVersion that the watch has reported.
pub(crate) type Changed = BTreeMap<UserObject, String>;

/// The changes of each cluster since they were last taken. A cluster without an entry must be read as a whole.
#[derive(Debug, Default)]
pub(crate) struct UserChanges(Mutex<HashMap<Key, Changed>>);

impl UserChanges {
    /// Notes a change.
    pub(crate) fn note(&self, cluster: &Key, object: UserObject, version: String) {
        if let Some(changed) = self.0.lock().get_mut(cluster) {
            changed.insert(object, version);
        }
    }

    /// Returns what has changed since the last call, and begins anew. `None` if that is not known. The caller reads the
    /// objects after the call, so that no change is lost.
    pub(crate) fn take(&self, cluster: &Key) -> Option<Changed> {
        self.0.lock().insert(cluster.clone(), Changed::new())
    }

    /// Notes that changes may have been missed in the namespace, or in any.
    pub(crate) fn forget_all(&self, namespace: Option<&str>) {
        self.retain(|key| namespace.is_some_and(|namespace| key.0 != namespace));
    }

    /// Forgets the clusters for which `exists` returns false.
    pub(crate) fn retain(&self, exists: impl Fn(&Key) -> bool) {
        self.0.lock().retain(|key, _| exists(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_known_from_the_first_read_until_a_watch_fails() {
        let (changes, key) = (UserChanges::default(), ("a".to_owned(), "one".to_owned()));
        let note = |version: &str| changes.note(&key, UserObject::User("u".into()), version.into());
        note("1");
        assert_eq!(changes.take(&key), None, "nothing was read before");
        note("2");
        note("3");
        assert_eq!(changes.take(&key), Some([(UserObject::User("u".into()), "3".into())].into()));
        assert_eq!(changes.take(&key), Some(Changed::new()));
        changes.forget_all(Some("b"));
        assert_eq!(changes.take(&key), Some(Changed::new()));
        changes.forget_all(None);
        note("4");
        assert_eq!(changes.take(&key), None);
    }
}
