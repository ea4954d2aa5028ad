//! Keeps the clients of one user working while those of another exceed the budget (docs/adr/0084-overdraft.md).
//!
//! Invariant: the total of the ledger is the sum of all loans. A loan changes only while the ledger is locked.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use parking_lot::Mutex;

use super::Budget;

/// The overdraft is this fraction of the budget's limit.
const BUDGET_TO_OVERDRAFT: usize = 4;
/// A user may have this fraction of what remains free after its loan, so each of `n` users that want more gets `1 / (n + 2)` of the overdraft. This is the
/// dynamic threshold of Choudhury and Hahne (IEEE/ACM Transactions on Networking 6(2), 1998).
const FREE_TO_SHARE: usize = 2;

/// Hash of a user name. Two users with one hash share their part.
pub(super) type User = u16;

/// Bytes that connections may borrow while the budget of their node is exceeded; cheap to clone.
#[derive(Debug, Clone)]
pub struct Overdraft(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    node: Budget,
    hasher: RandomState,
    ledger: Mutex<Ledger>,
}

/// Bytes that are borrowed until this value is dropped.
#[derive(Debug)]
pub(super) struct Loan {
    overdraft: Overdraft,
    user: User,
    bytes: AtomicU32,
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.overdraft.repay(self.user, &self.bytes);
    }
}

/// The bytes that are lent.
#[derive(Debug, Default)]
struct Ledger {
    total: usize,
    /// Has only users with a loan.
    by_user: BTreeMap<User, usize>,
}

impl Ledger {
    fn of(&self, user: User) -> usize {
        self.by_user.get(&user).copied().unwrap_or(0)
    }

    fn set(&mut self, user: User, loan: &AtomicU32, bytes: u32) {
        let former = loan.swap(bytes, Relaxed) as usize;
        self.total = self.total - former + bytes as usize;
        match self.of(user) - former + bytes as usize {
            0 => self.by_user.remove(&user),
            lent => self.by_user.insert(user, lent),
        };
    }
}

impl Overdraft {
    /// Returns the overdraft of a node with this budget. Its size follows the limit of the budget.
    pub fn new(node: Budget) -> Self {
        Self(Arc::new(Shared { node, hasher: RandomState::new(), ledger: Mutex::default() }))
    }

    /// Returns the budget of the node. Borrowed bytes count there too.
    pub fn node(&self) -> &Budget {
        &self.0.node
    }

    #[expect(clippy::cast_possible_truncation, reason = "an idle connection has no room for a longer hash")]
    pub(super) fn user(&self, name: &str) -> User {
        self.0.hasher.hash_one(name) as User
    }

    /// Sets a `loan` to `bytes`, and returns whether that is within the part of its user. If not, the loan does not grow. It does not end
    /// either, since its memory is still held.
    pub(super) fn renew(&self, user: User, loan: &AtomicU32, bytes: usize) -> bool {
        self.change(user, loan, |_| bytes)
    }

    /// Does the same, but never lowers the loan.
    pub(super) fn raise(&self, user: User, loan: &AtomicU32, bytes: usize) -> bool {
        self.change(user, loan, |former| former.max(bytes))
    }

    fn change(&self, user: User, loan: &AtomicU32, wanted: impl FnOnce(usize) -> usize) -> bool {
        let mut ledger = self.0.ledger.lock();
        let former = loan.load(Relaxed) as usize;
        let wanted = wanted(former);
        let free = (self.node().limit() / BUDGET_TO_OVERDRAFT).saturating_sub(ledger.total - former + wanted);
        let fits = ledger.of(user) - former + wanted <= free / FREE_TO_SHARE;
        if fits || wanted < former {
            ledger.set(user, loan, u32::try_from(wanted).unwrap_or(u32::MAX));
        }
        fits
    }

    /// Returns a loan that is not that of a connection; `None` if its user may not have that many bytes.
    pub(super) fn lend(&self, user: User, bytes: usize) -> Option<Loan> {
        let loan = Loan { overdraft: self.clone(), user, bytes: AtomicU32::new(0) };
        self.renew(user, &loan.bytes, bytes).then_some(loan)
    }

    /// Ends a `loan`. It takes no lock if there is none.
    pub(super) fn repay(&self, user: User, loan: &AtomicU32) {
        if loan.load(Relaxed) > 0 {
            self.0.ledger.lock().set(user, loan, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 12_000;

    /// Has 100 connections of each user ask for 100 bytes, round after round, and returns the bytes of each user. One that is
    /// refused ends.
    fn compete(overdraft: &Overdraft, loans: &[[AtomicU32; 100]]) -> Vec<usize> {
        for _ in 0..20 {
            for (user, loans) in (0..).zip(loans) {
                loans
                    .iter()
                    .filter(|loan| !overdraft.renew(user, loan, 100))
                    .for_each(|loan| overdraft.repay(user, loan));
            }
        }
        (0..).zip(loans).map(|(user, _)| overdraft.0.ledger.lock().of(user)).collect()
    }

    /// Otherwise one connection after the other could borrow the same bytes, and keep them.
    #[test]
    fn a_loan_that_cannot_grow_still_counts() {
        let (overdraft, [first, second]) =
            (Overdraft::new(Budget::new(BUDGET_TO_OVERDRAFT * SIZE)), Default::default());
        assert!(overdraft.renew(0, &first, SIZE / 3));
        assert!(!overdraft.renew(0, &first, SIZE) && overdraft.raise(0, &first, 1));
        assert!(!overdraft.renew(0, &second, 1));
        assert!(overdraft.renew(0, &first, 1) && overdraft.renew(0, &second, SIZE / 4));
    }

    #[test]
    fn early_and_late_users_get_equal_parts_and_leave_some_for_the_next() {
        let overdraft = Overdraft::new(Budget::new(BUDGET_TO_OVERDRAFT * SIZE));
        let loans: Vec<_> = (0..10).map(|_| std::array::from_fn(|_| AtomicU32::new(0))).collect();
        for users in [1, 2, 4, 10] {
            let parts = compete(&overdraft, &loans[..users]);
            assert!(parts.iter().all(|part| part.abs_diff(SIZE / (users + 2)) <= 100), "{parts:?}");
        }
        overdraft.node().set_limit(SIZE);
        assert!(compete(&overdraft, &loans).iter().sum::<usize>() < SIZE / BUDGET_TO_OVERDRAFT);
        for (user, loans) in (0..).zip(&loans) {
            for loan in loans {
                overdraft.repay(user, loan);
            }
        }
        let ledger = overdraft.0.ledger.lock();
        assert_eq!((ledger.total, ledger.by_user.len()), (0, 0));
    }
}
