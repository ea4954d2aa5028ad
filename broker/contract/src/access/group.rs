//! The rules of groups, for clients whose user is not in the document.
//!
//! A group has an entry like a user, without verifiers, so it is recorded, sent and hashed like one. Invariant: no client can log in
//! under the name of such an entry, because it begins with NUL ([MQTT-1.5.4-2]).

use super::{Document, SharedUser, User};

const PREFIX: &str = "\0group:";

/// Returns the name of the entry with the rules of a group.
pub fn entry_of_group(group: &str) -> String {
    format!("{PREFIX}{group}")
}

/// Returns the group whose entry has this name; `None` for the name of a user.
pub fn group_of_entry(name: &str) -> Option<&str> {
    name.strip_prefix(PREFIX)
}

impl User {
    /// Returns the group whose rules this entry has; `None` for a user.
    pub fn group(&self) -> Option<&str> {
        group_of_entry(&self.name)
    }
}

impl Document {
    /// Returns the entries of users.
    pub fn without_groups(&self) -> impl Iterator<Item = &SharedUser> {
        self.users.iter().filter(|entry| entry.group().is_none())
    }
}
