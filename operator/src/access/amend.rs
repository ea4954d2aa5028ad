//! Changes the rules of some users in a projection without projecting the others again. Pure.
//!
//! Invariant: the result is that of [`project`](super::project) for all users, or there is none.

use std::sync::Arc;

use covey_contract::access::{Changes, DOCUMENT_BYTES, Document, SharedUser, USER_BYTES};
use jiff::Timestamp;

use super::{Candidate, Outcome, Projection, RuleSet, number, project_candidates};

/// Returns the projection after a change of the own rules of `edited`, and of nothing else. `None` if all users must be
/// projected: one of these is or was not included as it is, or users compete for room. The other parameters are those of
/// [`project`](super::project).
pub(crate) fn amend(
    mut all: Projection,
    seen: u64,
    acls: &[Arc<RuleSet>],
    edited: &[Candidate],
    now: Timestamp,
) -> Option<Projection> {
    let includes = |projection: &Projection| {
        edited.iter().all(|user| projection.outcomes.get(&user.object) == Some(&Outcome::Included))
    };
    let is_full = all.outcomes.values().any(|outcome| *outcome == Outcome::TooLarge)
        || all.acls.values().any(|acl| acl.without_room.is_some());
    if !includes(&all) || is_full {
        return None;
    }
    let mut document = all.document.clone();
    let position = |user: &Candidate| document.users.binary_search_by(|entry| entry.name.cmp(&user.username)).ok();
    let mut positions = edited.iter().map(position).collect::<Option<Vec<usize>>>()?;
    positions.sort_unstable();
    let users = positions.iter().filter_map(|position| document.users.get(*position).cloned()).collect();
    let part =
        project_candidates(Some(&Document { users, ..document }), 0, None, acls, edited, now).ok().filter(includes)?;
    all.bytes += part.bytes;
    for (position, user) in positions.into_iter().zip(part.document.users) {
        all.bytes -= std::mem::replace(document.users.get_mut(position)?, user).bytes();
    }
    let document = number(document, Some(&all.document), seen);
    let has_room = all.bytes <= DOCUMENT_BYTES - USER_BYTES;
    has_room.then(|| Projection { hash: document.hash(), document, changed: part.changed, ..all })
}

/// Returns the difference between two documents. Users that both have at the same position are not compared by name.
pub(crate) fn difference(before: &Document, after: &Document) -> Changes {
    let differing = |one: &Document, other: &Document| -> Vec<SharedUser> {
        let users = one.users.iter().enumerate().filter(|(position, user)| other.users.get(*position) != Some(user));
        users.map(|(_, user)| user.clone()).collect()
    };
    Changes::between(&differing(before, after), &differing(after, before))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{candidate, rule, run};
    use super::*;

    fn amended(before: &Projection, edited: &[Candidate]) -> Option<Projection> {
        amend(before.clone(), 0, &[], edited, Timestamp::UNIX_EPOCH)
    }

    fn with_topic(user: &Candidate, topic: &str) -> Candidate {
        Candidate { rules: Ok(vec![rule(topic)]), ..user.clone() }
    }

    #[test]
    fn an_amended_projection_is_that_of_all_users() {
        let users = [candidate("a", "z", 3), candidate("b", "m", 1), candidate("c", "d", 2)];
        let before = run(None, 0, &users);
        for subset in 0..8 {
            let (mut all, mut edited) = (users.clone(), vec![]);
            for (position, user) in all.iter_mut().enumerate().filter(|(position, _)| subset & (1 << position) != 0) {
                *user = with_topic(user, &"t".repeat(1 + 3 * position));
                edited.push(user.clone());
            }
            let whole = run(Some(&before.document), 0, &all);
            assert_eq!(format!("{:?}", amended(&before, &edited).unwrap()), format!("{whole:?}"));
            assert_eq!(difference(&before.document, &whole.document).users.len(), edited.len());
        }
    }

    #[test]
    fn conflicts_mistakes_and_a_full_document_need_all_users() {
        let users = [candidate("owner", "a", 1), candidate("younger", "a", 2)];
        let mut before = run(None, 0, &users);
        assert!(amended(&before, &[with_topic(&users[1], "#")]).is_none(), "it would replace the owner");
        assert!(amended(&before, &[with_topic(&users[0], "a/#/b")]).is_none());
        let longer = [with_topic(&users[0], "a/longer/topic")];
        assert!(amended(&before, &longer).is_some());
        before.bytes = DOCUMENT_BYTES - USER_BYTES;
        assert!(amended(&before, &longer).is_none());
    }
}
