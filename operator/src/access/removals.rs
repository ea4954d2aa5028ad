//! Holds the removal of many users, or of users with many connected clients, until it is approved: a mistake with
//! `kubectl delete` or a GitOps tool must not end all clients. Pure.
//!
//! Users that are held stay in the document as they are, and all other changes are applied. Users that are removed with less
//! than a minute between them count together, because objects are deleted one by one. A user that is removed later does not
//! wait for the approval of the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::access::{Document, SharedUser, checksum};
use tokio::time::Instant;

use super::{Candidate, Terms, UNKNOWN_OVERLAP};

/// Users that may be removed together without approval from a cluster of any size.
const MOST: usize = 10;
/// Divisor of the number of users: a fifth of them may be removed together.
const PART: usize = 5;
/// Time without a removal after which the next one is counted by itself.
const PAUSE: Duration = Duration::from_mins(1);
/// Time after which removals are counted anew without a pause, if most of the users were replaced by new ones.
const TURNOVER: Duration = Duration::from_mins(10);
/// Begins the object name of a candidate whose object is gone. No object in Kubernetes has a name with it.
const GONE: char = '/';

/// The removals of one cluster.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// Names of the users whose removal is held.
    held: BTreeSet<String>,
    /// Names of the removed users that are counted already. They stay in the document until it is recorded without them.
    counted: BTreeSet<String>,
    /// Names of the guests in the last pass. Their clients do not count: a guest could otherwise hold up all removals.
    guests: BTreeSet<String>,
    /// Whether `held` is known: it is not after a start of the operator.
    is_known: bool,
    /// Number of users that were removed together, held ones included.
    together: usize,
    /// Number of their connected clients, since the last approval.
    clients: u64,
    /// Number of all users before the first of them was removed, or after the last approval.
    total: usize,
    /// When the first and the last of them were removed.
    times: Option<(Instant, Instant)>,
}

/// A removal that waits for approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldRemoval {
    /// Identifies the users, and the objects that they were made for.
    pub revision: String,
    /// Names of the users.
    pub users: Vec<String>,
}

impl Removals {
    /// Returns the removal that waits for approval, if there is one. `previous` is the document of record, and `present` are the
    /// users that exist.
    pub(crate) fn hold(
        &mut self,
        previous: &Document,
        present: &[Arc<Candidate>],
        Terms { impact, approved, was_held }: Terms<'_>,
        now: Instant,
    ) -> Option<HeldRemoval> {
        let guests = present.iter().filter(|user| user.is_guest()).map(|user| user.username.clone()).collect();
        let guests = std::mem::replace(&mut self.guests, guests);
        let present: BTreeSet<&str> = present.iter().map(|user| user.username.as_str()).collect();
        let is_absent = |user: &&SharedUser| !user.name.is_empty() && !present.contains(user.name.as_str());
        let gone: Vec<&SharedUser> = previous.without_groups().filter(is_absent).collect();
        let names: BTreeSet<String> = gone.iter().map(|user| user.name.clone()).collect();
        if !std::mem::replace(&mut self.is_known, true) && was_held {
            self.held.clone_from(&names);
            self.counted.clone_from(&names);
        }
        self.held.retain(|name| names.contains(name));
        let more = names.difference(&self.counted).count();
        let clients =
            impact.clients(names.difference(&self.counted).filter(|name| !guests.contains(*name)).map(String::as_str));
        self.counted.clone_from(&names);
        if more > 0 {
            self.count(more, clients, previous.without_groups().count(), now);
            if self.together > MOST.max(self.total / PART) || self.clients > impact.most.into() {
                self.held = names;
            }
        }
        let held: Vec<&SharedUser> = gone.into_iter().filter(|user| self.held.contains(&user.name)).collect();
        let removal = (!held.is_empty()).then(|| HeldRemoval::new(&held))?;
        if approved == Some(removal.revision.as_str()) {
            self.held.clear();
            (self.clients, self.total) = (0, present.len());
            return None;
        }
        Some(removal)
    }

    /// Counts removed users and their clients, together with those before them.
    fn count(&mut self, more: usize, clients: u64, total: usize, now: Instant) {
        // Users that come and go all day leave no pause.
        let is_turnover = self.held.is_empty() && 2 * self.total.saturating_sub(total) <= self.together;
        let goes_on =
            |(first, last): &(Instant, Instant)| now - *last < PAUSE && !(is_turnover && now - *first >= TURNOVER);
        let first = self.times.filter(goes_on).map(|(first, _)| first);
        if first.is_none() {
            (self.together, self.clients, self.total) = (0, 0, total);
        }
        self.together += more;
        self.clients += clients;
        self.times = Some((first.unwrap_or(now), now));
    }
}

impl HeldRemoval {
    fn new(users: &[&SharedUser]) -> Self {
        // The source has the uid of the object: an approval does not hold for users that were created again.
        let text: Vec<String> = users.iter().map(|user| format!("{} {}", user.name, user.source)).collect();
        Self {
            revision: checksum(text.join("\n").as_bytes()).chars().take(8).collect(),
            users: users.iter().map(|user| user.name.clone()).collect(),
        }
    }

    /// Returns candidates with which the users stay in the document as they are.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = Arc<Candidate>> {
        self.users.iter().map(|username| {
            Arc::new(Candidate {
                object: format!("{GONE}{username}"),
                uid: None,
                username: username.clone(),
                created: None,
                client_id_pattern: None,
                quotas: None,
                rules: Err("its MqttUser is gone".into()),
                acls: None,
                credential: None,
                overlap: Some(UNKNOWN_OVERLAP),
            })
        })
    }
}

/// Returns whether a candidate has this object name because its object is gone.
pub(crate) fn is_gone(object: &str) -> bool {
    object.starts_with(GONE)
}

#[cfg(test)]
mod tests {
    use super::super::Impact;
    use super::super::impact::tests::node;
    use super::super::tests::{candidate, run};
    use super::*;
    use crate::cluster::nodes::Node;

    /// A cluster whose users are deleted.
    struct Cluster {
        document: Document,
        present: Vec<Arc<Candidate>>,
        nodes: Vec<Node>,
        removals: Removals,
        now: Instant,
    }

    impl Cluster {
        fn new(users: u32) -> Self {
            let present: Vec<_> =
                (0..users).map(|number| candidate(&format!("u{number}"), &format!("u{number}"), 1)).collect();
            let document = run(None, 0, &present).document;
            let present = present.into_iter().map(Arc::new).collect();
            Self { document, present, nodes: vec![], removals: Removals::default(), now: Instant::now() }
        }

        /// Deletes the first objects, and returns the removal that is held after a pass.
        fn delete(&mut self, count: usize, approved: Option<&str>) -> Option<HeldRemoval> {
            self.present.drain(..count);
            self.pass(approved, false)
        }

        fn pass(&mut self, approved: Option<&str>, was_held: bool) -> Option<HeldRemoval> {
            let terms = Terms { impact: Impact { nodes: &self.nodes, most: 50 }, approved, was_held };
            let held = self.removals.hold(&self.document, &self.present, terms, self.now);
            let held_users = held.iter().flat_map(HeldRemoval::candidates);
            let all: Vec<Candidate> =
                self.present.iter().cloned().chain(held_users).map(Arc::unwrap_or_clone).collect();
            let before = self.document.clone();
            self.document = run(Some(&before), 0, &all).document;
            let is_as_before = |user: &SharedUser| before.user(&user.name).is_none_or(|before| before == user);
            assert!(self.document.users.iter().all(is_as_before));
            held
        }
    }

    #[test]
    fn the_removal_of_many_users_waits_for_the_approval_of_these_users() {
        let mut cluster = Cluster::new(100);
        assert_eq!(cluster.delete(20, None), None);
        assert_eq!(cluster.document.users.len(), 80, "a fifth");
        cluster.now += PAUSE;
        let first = cluster.delete(17, None).unwrap();
        assert_eq!((first.users.len(), cluster.document.users.len()), (17, 80));
        let second = cluster.delete(1, Some(&first.revision)).unwrap();
        assert_eq!((second.users.len(), cluster.document.users.len()), (18, 80), "another was deleted meanwhile");
        assert_eq!(cluster.pass(Some(&second.revision), false), None);
        assert_eq!(cluster.document.users.len(), 62);
    }

    #[test]
    fn a_held_user_keeps_its_previous_password() {
        let mut cluster = Cluster::new(1);
        let mut rotated = Candidate { overlap: Some(Duration::from_hours(1)), ..candidate("u0", "u0", 1) };
        let credential = rotated.credential.as_mut().unwrap();
        (credential.source, credential.password) = ("u0:2".into(), b"another".to_vec());
        cluster.document = run(Some(&cluster.document), 0, &[rotated]).document;
        cluster.nodes = vec![node(&[("u0", 51)])];
        assert!(cluster.delete(1, None).is_some());
        assert_eq!(cluster.document.users[0].previous_password().unwrap().1, 3600);
    }

    #[test]
    fn the_clients_of_a_guest_hold_up_no_removal() {
        let mut cluster = Cluster::new(3);
        cluster.nodes = vec![node(&[("u0", 51), ("u1", 51)])];
        Arc::make_mut(&mut cluster.present[0]).object = "guest/u0".into();
        assert_eq!(cluster.pass(None, false), None);
        assert_eq!(cluster.delete(1, None), None);
        assert_eq!(cluster.delete(1, None).unwrap().users, ["u1"]);
    }

    #[test]
    fn users_that_are_deleted_one_by_one_count_together() {
        let mut cluster = Cluster::new(20);
        let held: Vec<usize> = (0..15).map(|_| cluster.delete(1, None).map_or(0, |held| held.users.len())).collect();
        assert_eq!(held, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn users_that_are_deleted_all_day_are_held_only_if_no_new_ones_come() {
        for (is_replaced, expected) in [(true, None), (false, Some(40))] {
            let mut cluster = Cluster::new(200);
            let first_held = (0..100).find(|number| {
                let name = format!("new{number}");
                cluster.present.extend(is_replaced.then(|| Arc::new(candidate(&name, &name, 1))));
                cluster.now += PAUSE / 2;
                cluster.delete(1, None).is_some()
            });
            assert_eq!(first_held, expected);
        }
    }

    #[test]
    fn the_removal_of_few_users_waits_if_they_have_many_clients() {
        let mut cluster = Cluster::new(5);
        cluster.nodes = vec![node(&[("u0", 25), ("u1", 1), ("u2", 1)]); 2];
        assert_eq!(cluster.delete(1, None), None, "50 clients");
        let held = cluster.delete(1, None).unwrap();
        assert_eq!(held.users, ["u1"]);
        assert_eq!(cluster.pass(Some(&held.revision), true), None);
        assert_eq!((cluster.delete(1, None), cluster.document.users.len()), (None, 2));
    }

    #[test]
    fn a_removal_that_cannot_be_recorded_is_counted_once() {
        let mut cluster = Cluster::new(20);
        let recorded = cluster.document.clone();
        assert_eq!(cluster.delete(1, None), None);
        for _ in 0..2 * MOST {
            cluster.document.clone_from(&recorded);
            assert_eq!(cluster.pass(None, false), None);
        }
        assert_eq!(cluster.document.users.len(), 19);
    }

    #[test]
    fn one_user_is_removed_while_the_removal_of_many_is_held() {
        let mut cluster = Cluster::new(20);
        let held = cluster.delete(12, None);
        cluster.now += PAUSE;
        assert_eq!(cluster.delete(1, None), held);
        assert_eq!(cluster.document.users.len(), 19);
    }

    #[test]
    fn a_new_operator_holds_what_the_former_one_held() {
        let mut cluster = Cluster::new(40);
        cluster.delete(10, None);
        let held = cluster.delete(5, None);
        assert!(held.is_some());
        cluster.removals = Removals::default();
        assert_eq!(cluster.pass(None, true), held, "they are few enough for a removal without approval");
    }

    #[test]
    fn an_approval_does_not_hold_for_users_that_were_created_again() {
        let mut cluster = Cluster::new(12);
        let revision = cluster.delete(12, None).unwrap().revision;
        assert_eq!(cluster.pass(Some(&revision), false), None);
        let again = (0..12).map(|number| Candidate {
            uid: Some("another".into()),
            ..candidate(&format!("u{number}"), &format!("u{number}"), 1)
        });
        let again: Vec<Candidate> = again.collect();
        cluster.document = run(None, 0, &again).document;
        cluster.present = again.into_iter().map(Arc::new).collect();
        assert_eq!(cluster.pass(Some(&revision), false), None);
        assert!(cluster.delete(12, Some(&revision)).is_some());
    }
}
