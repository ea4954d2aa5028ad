//! The document of record, as the data of Secrets. Pure.
//!
//! A Secret holds at most 1 MiB. A document that fits is in the first one, `<cluster>-access`. The users of a larger one are
//! in parts, each in a Secret of its own, and the first one has the index and what has changed since:
//!
//! ```text
//!  <cluster>-access      index.json, changes.json    written at each change
//!  <cluster>-access-1    part-1.json                 written when there are more than 256 KiB of changes
//!  <cluster>-access-2    part-2.json
//! ```
//!
//! So a change of some users is one small write, before and after which the set is complete. New parts are written beside
//! those that the index names, and the index after them. Only if there is no room for both, above half of [`CAPACITY`],
//! readers find an incomplete set meanwhile and wait.

use std::collections::{BTreeMap, BTreeSet};

use covey_contract::access::{CHANGES_KEY, Changes, Document, INDEX_KEY, Index, USER_BYTES, checksum};

/// Number of Secrets with parts. Pods mount all of them, whether or not they exist, so that a document that grows restarts
/// no pod.
pub const PARTS: usize = 16;
/// Bytes of users in one Secret. The index has room beside them.
const SECRET_BYTES: usize = (1 << 20) - (32 << 10);
/// Bytes of users for which there is room however they are distributed: a part can lack up to one user.
pub(super) const CAPACITY: usize = PARTS * (SECRET_BYTES - USER_BYTES);
/// Bytes of changes above which the parts are written anew.
const CHANGES_BYTES: usize = 256 << 10;

/// Data of a Secret by key.
pub type Data = BTreeMap<String, Vec<u8>>;

/// The record as the Secrets have it.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// The document, if it can be read.
    pub document: Option<Document>,
    /// The revision that the index claims even if the document cannot be read; 0 if there is none.
    pub revision: u64,
    /// Checksums of the parts in Secrets of their own, by key.
    parts: BTreeMap<String, String>,
    /// What has changed since these were written.
    changes: Changes,
}

/// What to write for a document.
#[derive(Debug)]
pub struct Plan {
    /// Data of Secrets with parts by number, to be written first. Empty if the present ones stay.
    pub parts: BTreeMap<usize, Data>,
    /// Data of the first Secret.
    pub first: Data,
    /// The record afterwards.
    pub record: Record,
}

/// Returns the key of the part in the Secret with this number.
pub fn part_key(number: usize) -> String {
    format!("part-{number}.json")
}

impl Record {
    /// Reads the record from the data of all its Secrets.
    pub fn read(data: &Data) -> Self {
        let Some(json) = data.get(INDEX_KEY) else { return Self::default() };
        let Ok(index) = Index::parse(json) else {
            return Self { revision: claimed_revision(json), ..Self::default() };
        };
        let changes = data.get(CHANGES_KEY).filter(|_| index.parts.contains_key(CHANGES_KEY));
        Self {
            document: Document::from_files(&index, |key| data.get(key).cloned()).ok(),
            revision: index.revision,
            changes: changes.and_then(|json| Changes::parse(json).ok()).unwrap_or_default(),
            parts: index.parts.into_iter().filter(|(key, _)| (1..=PARTS).any(|one| part_key(one) == *key)).collect(),
        }
    }

    /// Returns the numbers of the Secrets with parts that are in use.
    pub fn used(&self) -> BTreeSet<usize> {
        (1..=PARTS).filter(|number| self.parts.contains_key(&part_key(*number))).collect()
    }

    /// Returns what to write for `document`, whose users have `bytes` bytes. `may_keep_parts` is false if the present parts
    /// must not be relied on. Secrets whose numbers are in `foreign` belong to others, and are named only if there is no room
    /// without them.
    pub fn plan(&self, document: &Document, bytes: usize, may_keep_parts: bool, foreign: &BTreeSet<usize>) -> Plan {
        if bytes <= SECRET_BYTES {
            return Plan::new(BTreeMap::new(), document.to_files(), document, BTreeMap::new(), Changes::default());
        }
        if let Some(previous) = self.document.as_ref().filter(|_| may_keep_parts && !self.parts.is_empty()) {
            let changes = self.changes_to(previous, document);
            let json = changes.to_json();
            if json.len() <= CHANGES_BYTES {
                let first =
                    if changes == Changes::default() { Data::new() } else { [(CHANGES_KEY.into(), json)].into() };
                return Plan::new(BTreeMap::new(), first, document, self.parts.clone(), changes);
            }
        }
        let contents = document.parts(SECRET_BYTES);
        let used = self.used();
        let mut numbers: Vec<usize> = (1..=PARTS).collect();
        numbers.sort_by_key(|number| (foreign.contains(number), used.contains(number)));
        let parts: BTreeMap<usize, Data> = numbers
            .into_iter()
            .zip(contents)
            .map(|(number, part)| (number, [(part_key(number), part)].into()))
            .collect();
        let checksums = parts.values().flatten().map(|(key, part)| (key.clone(), checksum(part))).collect();
        Plan::new(parts, Data::new(), document, checksums, Changes::default())
    }

    /// Returns what differs between the parts and `document`. `previous` is the document of this record.
    fn changes_to(&self, previous: &Document, document: &Document) -> Changes {
        let latest = super::difference(previous, document);
        let names: BTreeSet<&str> = self.changes.names().chain(latest.names()).collect();
        let mut changes = Changes::default();
        for name in names {
            match document.user(name) {
                Some(user) => changes.users.push(user.clone()),
                None => {
                    changes.removed.insert(name.to_owned());
                }
            }
        }
        changes
    }
}

impl Plan {
    /// `first` is the data of the first Secret; without an index, it gets one that names `parts` and its own keys.
    fn new(
        written: BTreeMap<usize, Data>,
        mut first: Data,
        document: &Document,
        parts: BTreeMap<String, String>,
        changes: Changes,
    ) -> Self {
        if !first.contains_key(INDEX_KEY) {
            let own = first.iter().map(|(key, part)| (key.clone(), checksum(part)));
            let all = parts.clone().into_iter().chain(own).collect();
            let index = Index { format: document.format, revision: document.revision, parts: all };
            first.insert(INDEX_KEY.into(), index.to_json());
        }
        let record = Record { document: Some(document.clone()), revision: document.revision, parts, changes };
        Self { parts: written, first, record }
    }
}

fn claimed_revision(json: &[u8]) -> u64 {
    let value = serde_json::from_slice::<serde_json::Value>(json).unwrap_or_default();
    value.get("revision").and_then(serde_json::Value::as_u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use covey_contract::access::{Action, Effect, FORMAT, Rule, SharedUser, User, Verifier};

    use super::*;

    /// The Secrets of a record, by number; 0 is the first one. Then the numbers that others have.
    #[derive(Default)]
    struct Secrets(BTreeMap<usize, Data>, BTreeSet<usize>);

    impl Secrets {
        fn read(&self) -> Record {
            Record::read(&self.0.values().flatten().map(|(key, bytes)| (key.clone(), bytes.clone())).collect())
        }

        /// Writes the document in the order of the operator, and calls `look` after each write. Returns how many Secrets
        /// were written.
        fn write(&mut self, document: &Document, look: impl Fn(&Record)) -> usize {
            let bytes = document.users.iter().map(SharedUser::bytes).sum();
            let plan = self.read().plan(document, bytes, true, &self.1);
            let written = plan.parts.len() + usize::from(self.0.get(&0) != Some(&plan.first));
            for (number, data) in plan.parts {
                self.0.insert(number, data);
                look(&self.read());
            }
            self.0.insert(0, plan.first);
            let used = plan.record.used();
            self.0.retain(|number, _| *number == 0 || used.contains(number));
            let read = self.read();
            look(&read);
            assert_eq!(read.document.as_ref(), Some(document));
            assert_eq!((read.parts, read.changes), (plan.record.parts, plan.record.changes));
            for data in self.0.values() {
                assert!(data.values().map(Vec::len).sum::<usize>() <= 1 << 20);
            }
            written
        }
    }

    fn user(number: usize, topic: &str) -> SharedUser {
        let rule = |topic: String| Rule {
            effect: Effect::Allow,
            actions: vec![Action::Publish, Action::Subscribe],
            topics: vec![topic],
            max_qos: Some(1),
            retain: None,
            on_denial: None,
        };
        User {
            name: format!("line-{number:05}"),
            source: format!("{}:{number}:password@{}", uuid::Uuid::nil(), uuid::Uuid::nil()),
            verifiers: vec![Verifier::HmacSha256 { salt: "A".repeat(24), mac: format!("{}=", "A".repeat(43)) }],
            client_id_pattern: Some(format!("line-{number:05}-*")),
            quotas: None,
            rules: (0..5).map(|n| rule(format!("plant/{n}/{topic}/#"))).collect(),
        }
        .into()
    }

    fn document(revision: u64, users: Vec<SharedUser>) -> Document {
        Document { format: FORMAT, revision, users }
    }

    #[test]
    fn ten_thousand_users_are_in_some_secrets_and_a_changed_rule_is_one_small_write() {
        let mut users: Vec<SharedUser> = (0..10_000).map(|number| user(number, "telemetry")).collect();
        let mut secrets = Secrets::default();
        let written = secrets.write(&document(1, users.clone()), |_| {});
        println!("10,000 users with 50,000 rules are in {written} Secrets");
        assert!((5..=PARTS / 2 + 1).contains(&written), "{written}");
        assert_eq!(secrets.write(&document(1, users.clone()), |_| {}), 0, "nothing has changed");
        users[7] = user(7, "other");
        users.remove(9);
        assert_eq!(secrets.write(&document(2, users), |record| assert!(record.document.is_some())), 1);
        assert!(secrets.0[&0].values().map(Vec::len).sum::<usize>() < 4096);
    }

    #[test]
    fn after_each_write_there_is_a_complete_document() {
        let mut users: Vec<SharedUser> = (0..3000).map(|number| user(number, "telemetry")).collect();
        let mut secrets = Secrets::default();
        secrets.write(&document(1, users.clone()), |_| {});
        let mut rewritten = 0;
        for revision in 2..12 {
            // A tenth of the users each time, so the changes outgrow the first Secret now and then.
            for number in (0..users.len()).filter(|number| number % 10 == usize::try_from(revision).unwrap() % 10) {
                users[number] = user(number, &format!("r{revision}"));
            }
            let written = secrets.write(&document(revision, users.clone()), |record| {
                let found = record.document.as_ref().map(|document| document.revision);
                assert!(found == Some(revision) || found == Some(revision - 1), "{found:?} at {revision}");
            });
            rewritten += usize::from(written > 1);
        }
        assert!((1..9).contains(&rewritten), "{rewritten}");
        // A small document is in one Secret again.
        secrets.write(&document(20, users.split_off(2900)), |record| assert!(record.document.is_some()));
        assert_eq!(secrets.0.len(), 1);
    }

    #[test]
    fn parts_are_not_written_where_others_have_the_name() {
        let users = |topic: &str| (0..3000).map(|number| user(number, topic)).collect();
        let mut secrets = Secrets(BTreeMap::new(), BTreeSet::from([1, 3]));
        for (revision, topic) in [(1, "telemetry"), (2, "state"), (3, "alarms")] {
            secrets.write(&document(revision, users(topic)), |_| {});
            assert!(secrets.0.len() > 2 && !secrets.0.contains_key(&1) && !secrets.0.contains_key(&3));
        }
    }

    #[test]
    fn the_largest_document_fits_however_its_users_are_distributed() {
        // The worst case: after each user that fills a part almost, the next one is too large for the rest.
        let large = |number: usize, bytes: usize| {
            let mut user = User::clone(&user(number, "x"));
            user.source = String::new();
            let missing = bytes - SharedUser::from(user.clone()).bytes();
            user.source = "s".repeat(missing);
            user.into()
        };
        let count = CAPACITY / USER_BYTES;
        let users: Vec<SharedUser> = (0..count).map(|number| large(number, USER_BYTES)).collect();
        Secrets::default().write(&document(1, users), |_| {});
    }

    #[test]
    fn parts_that_must_not_be_relied_on_are_written_anew_beside_them() {
        let document = document(1, (0..3000).map(|number| user(number, "telemetry")).collect());
        let mut secrets = Secrets::default();
        secrets.write(&document, |_| {});
        let before = secrets.read();
        let plan = before.plan(&document, 3 << 20, false, &BTreeSet::new());
        assert!(!plan.parts.is_empty() && plan.record.used().is_disjoint(&before.used()));
    }
}
