//! Keeps the access document within the size that can be recorded. Pure.
//!
//! A document that is too large could not be recorded, and no change of access would reach the brokers any more: a team
//! that may create users could stop every revocation. So users that are in force keep their place, a change that does not
//! fit is left out, and the last 64 KiB are kept for changes of users that are in force: rules that deny more can be
//! longer. An `MqttAcl` for thousands of users must not take these either. Passwords can always change; the Secrets have
//! room for that beyond the budget.

use std::cmp::Reverse;

use covey_contract::access::{DOCUMENT_BYTES, Document, SharedUser, USER_BYTES};

use super::Credential;
use super::record::CAPACITY;
use super::verifiers::Overlap;

/// A user of the next document.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    /// Name of the object.
    pub(super) object: &'a str,
    /// The password that a verifier may have to be made of.
    pub(super) credential: Option<&'a Credential>,
    pub(super) overlap: Overlap,
    /// The user as desired.
    pub(super) user: SharedUser,
    /// The user with a part of what has changed, for which there may be room.
    pub(super) partly: Option<SharedUser>,
    /// The user with its present password and the rules that are in force. Absent if none are.
    pub(super) previous: Option<SharedUser>,
    /// The user in the previous document, if that entry was made for the same object.
    pub(super) known: Option<&'a SharedUser>,
}

/// Result for one user.
#[derive(Debug)]
pub(super) struct Fitted<'a> {
    pub(super) object: &'a str,
    pub(super) credential: Option<&'a Credential>,
    pub(super) overlap: Overlap,
    /// The user as it is in the document; absent if it is left out.
    pub(super) user: Option<SharedUser>,
    /// Bytes of the user in the document.
    pub(super) bytes: usize,
    /// True if there was no room for the desired rules. The user then has its previous rules, with a part of what has changed
    /// if there was room for that, or is left out.
    pub(super) is_cut: bool,
    pub(super) known: Option<&'a SharedUser>,
}

/// A desired change.
struct Change {
    position: usize,
    user: SharedUser,
    bytes: usize,
    /// Whether this is all that has changed.
    is_whole: bool,
}

/// Returns the bytes by which a document may grow besides the changes for which its last part is kept.
pub(super) fn room(document: Option<&Document>) -> usize {
    let used = document.iter().flat_map(|document| &document.users).map(SharedUser::bytes).sum();
    (DOCUMENT_BYTES - USER_BYTES).saturating_sub(used)
}

/// Returns what fits in a document that already has `taken` bytes, in the order of `entries`. Changes that need less room
/// come first; ties keep their order.
pub(super) fn fit(taken: usize, entries: Vec<Entry<'_>>) -> Vec<Fitted<'_>> {
    let mut fitted = Vec::with_capacity(entries.len());
    let mut changes = Vec::new();
    for (position, entry) in entries.into_iter().enumerate() {
        let Entry { object, credential, overlap, user, partly, previous, known } = entry;
        let is_cut = previous.as_ref() != Some(&user);
        if is_cut {
            let change = |user: SharedUser, is_whole| Change { position, bytes: user.bytes(), user, is_whole };
            changes.extend(partly.map(|partly| change(partly, false)));
            changes.push(change(user, true));
        }
        let bytes = previous.as_ref().map_or(0, SharedUser::bytes);
        fitted.push(Fitted { object, credential, overlap, user: previous, bytes, is_cut, known });
    }
    let mut used = taken + fitted.iter().map(|fitted| fitted.bytes).sum::<usize>();
    let growth = |change: &Change, fitted: &[Fitted<'_>]| {
        size(change.bytes) - fitted.get(change.position).map_or(0, |fitted| size(fitted.bytes))
    };
    changes.sort_by_key(|change| (growth(change, &fitted), change.position));
    for Change { position, user, bytes, is_whole } in changes {
        let Some(place) = fitted.get_mut(position).filter(|place| place.is_cut) else { continue };
        let has_same_shared = |present: &SharedUser| present.portions().1 == user.portions().1;
        let is_own_change = place.user.as_ref().is_some_and(has_same_shared);
        let limit = DOCUMENT_BYTES - if is_own_change { 0 } else { USER_BYTES };
        let next = used - place.bytes + bytes;
        if next <= used || next <= limit {
            (place.user, place.bytes, place.is_cut) = (Some(user), bytes, !is_whole);
            used = next;
        }
    }
    leave_out_largest(used, &mut fitted);
    fitted
}

/// Leaves out users until the document can be recorded: first those that have grown, then the largest. Entries in force can
/// exceed it, because the verifier of a new password may be longer, and an earlier version may have had another limit.
fn leave_out_largest(mut used: usize, fitted: &mut [Fitted<'_>]) {
    if used <= CAPACITY {
        return;
    }
    let mut present: Vec<&mut Fitted<'_>> = fitted.iter_mut().filter(|fitted| fitted.user.is_some()).collect();
    present
        .sort_by_key(|fitted| Reverse((fitted.known.is_some_and(|known| known.bytes() < fitted.bytes), fitted.bytes)));
    for largest in present {
        if used <= CAPACITY {
            return;
        }
        used -= largest.bytes;
        (largest.user, largest.bytes, largest.is_cut) = (None, 0, true);
    }
}

fn size(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use covey_contract::access::{Action, Effect, Rule, User, Verifier};

    use super::*;

    /// A hundredth of the budget.
    const PERCENT: usize = DOCUMENT_BYTES / 100;

    fn user(name: &str, bytes: usize) -> SharedUser {
        let verifiers = vec![Verifier::Argon2id("x".into())];
        let topics = vec!["t".repeat(bytes)];
        let rule = Rule {
            effect: Effect::Allow,
            actions: vec![Action::Publish],
            topics,
            max_qos: None,
            retain: None,
            on_denial: None,
        };
        User {
            name: name.into(),
            source: "s".into(),
            verifiers,
            client_id_pattern: None,
            quotas: None,
            rules: vec![rule],
        }
        .into()
    }

    fn entry<'a>(object: &'a str, bytes: usize, known: Option<&'a SharedUser>) -> Entry<'a> {
        Entry {
            object,
            credential: None,
            overlap: Overlap::new(None, jiff::Timestamp::UNIX_EPOCH),
            user: user(object, bytes),
            partly: None,
            previous: known.cloned(),
            known,
        }
    }

    fn cut<'a>(fitted: &[Fitted<'a>]) -> Vec<&'a str> {
        let total: usize = fitted.iter().filter_map(|fitted| fitted.user.as_ref()).map(SharedUser::bytes).sum();
        assert_eq!(total, fitted.iter().map(|fitted| fitted.bytes).sum::<usize>());
        assert!(total <= CAPACITY, "{total}");
        fitted.iter().filter(|fitted| fitted.is_cut).map(|fitted| fitted.object).collect()
    }

    #[test]
    fn what_fits_is_not_changed() {
        assert_eq!(cut(&fit(0, vec![entry("a", 1000, None), entry("b", 90 * PERCENT, None)])), [""; 0]);
    }

    #[test]
    fn newcomers_leave_room_for_rules_that_deny_more() {
        let known = user("a", 40_000);
        let almost = DOCUMENT_BYTES - USER_BYTES - 20_000;
        let fitted = fit(0, vec![entry("new", almost, None), entry("a", 40_000, Some(&known))]);
        assert_eq!(cut(&fitted), ["new"]);
        let full = user("b", almost);
        let entries = vec![entry("b", almost, Some(&full)), entry("a", 80_000, Some(&known))];
        assert_eq!(cut(&fit(0, entries)), [""; 0], "a user in force may grow into the rest");
    }

    #[test]
    fn users_in_force_stay_and_the_largest_newcomer_is_left_out() {
        let known = user("a", 50 * PERCENT);
        let fitted = fit(
            0,
            vec![
                entry("large", 60 * PERCENT, None),
                entry("a", 50 * PERCENT, Some(&known)),
                entry("small", 1000, None),
            ],
        );
        assert_eq!(cut(&fitted), ["large"]);
        assert!(fitted[0].user.is_none());
        assert_eq!(fitted[1].user.as_ref(), Some(&known));
    }

    #[test]
    fn a_user_that_grows_too_much_keeps_its_rules_and_gets_its_new_password() {
        let (a, b) = (user("a", 50 * PERCENT), user("b", 40 * PERCENT));
        let present: SharedUser = User { source: "s:another".into(), ..User::clone(&b) }.into();
        let grown = Entry { previous: Some(present.clone()), ..entry("b", 90 * PERCENT, Some(&b)) };
        let fitted = fit(0, vec![entry("a", 50 * PERCENT, Some(&a)), grown]);
        assert_eq!(cut(&fitted), ["b"]);
        assert_eq!(fitted[1].user.as_ref(), Some(&present));
    }

    #[test]
    fn a_new_password_needs_no_room_in_a_full_document() {
        let (a, b) = (user("a", 60 * PERCENT), user("b", 40 * PERCENT - 400));
        let present: SharedUser = User { source: "s".repeat(600), ..User::clone(&b) }.into();
        let changed = Entry { user: present.clone(), previous: Some(present.clone()), ..entry("b", 0, Some(&b)) };
        let fitted = fit(0, vec![entry("a", 60 * PERCENT, Some(&a)), changed]);
        assert!(fitted.iter().map(|fitted| fitted.bytes).sum::<usize>() > DOCUMENT_BYTES);
        assert_eq!(cut(&fitted), [""; 0]);
        assert_eq!(fitted[1].user.as_ref(), Some(&present));
    }

    #[test]
    fn a_user_that_shrinks_makes_room_for_another() {
        let a = user("a", 90 * PERCENT);
        assert_eq!(cut(&fit(0, vec![entry("b", 80 * PERCENT, None), entry("a", 1000, Some(&a))])), [""; 0]);
    }

    #[test]
    fn if_what_is_in_force_cannot_be_recorded_the_largest_is_left_out() {
        let (a, b) = (user("a", CAPACITY / 2), user("b", CAPACITY / 3));
        let entries = || vec![entry("a", CAPACITY / 2, Some(&a)), entry("b", CAPACITY / 3, Some(&b))];
        assert_eq!(cut(&fit(CAPACITY / 4, entries())), ["a"]);
        assert_eq!(cut(&fit(CAPACITY, entries())), ["a", "b"]);
    }
}
