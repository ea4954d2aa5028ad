//! Bounded checks of passwords that people chose: as many at a time as there are cores. A caller that would wait too
//! long is rejected.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use zeroize::Zeroizing;

use super::hash::{Hash, Work};
use super::user_source::Refused;

/// Callers that would queue for longer than this are rejected immediately (CONNACK 0x89).
const LONGEST_WAIT: Duration = Duration::from_secs(3);
/// Time after which a caller leaves the queue, because the estimate was wrong: after a start, nothing is measured when all clients
/// come at once. It is below the 10 s after which many clients give up.
const TIMEOUT: Duration = Duration::from_secs(6);
/// Assumed duration of one check until one has been measured.
const FIRST_GUESS: Duration = Duration::from_millis(25);

/// Bounded queue of checks.
pub(super) struct Hashing {
    /// Checks that may run at a time.
    workers: usize,
    /// One permit per free worker.
    free: Semaphore,
    /// Checks that wait or run.
    waiting: AtomicUsize,
    /// Moving average of the duration of one check, in nanoseconds.
    each: AtomicU64,
}

impl Hashing {
    pub(super) fn new(workers: usize) -> Self {
        let each = AtomicU64::new(nanos(FIRST_GUESS));
        Self { workers, free: Semaphore::new(workers), waiting: AtomicUsize::new(0), each }
    }

    /// Returns the position of the first hash that the password matches. If none does, it performs `rest`, and returns
    /// `None`.
    ///
    /// # Errors
    /// Returns [`Refused::Busy`] if the estimated wait exceeds [`LONGEST_WAIT`], or the real one [`TIMEOUT`]. Returns
    /// [`Refused::Limited`] if `is_limited` holds when the check gets its turn.
    pub(super) async fn find(
        &self,
        password: &[u8],
        hashes: Vec<Hash>,
        rest: Work,
        is_limited: impl FnOnce() -> bool,
    ) -> Result<Option<usize>, Refused> {
        let job = Waiting::new(&self.waiting);
        let ahead = u64::try_from(job.ahead / self.workers).unwrap_or(u64::MAX);
        if Duration::from_nanos(self.each.load(Ordering::Relaxed).saturating_mul(ahead)) > LONGEST_WAIT {
            return Err(Refused::Busy);
        }
        let Ok(Ok(_permit)) = timeout(TIMEOUT, self.free.acquire()).await else { return Err(Refused::Busy) };
        if is_limited() {
            return Err(Refused::Limited);
        }
        let password = Zeroizing::new(password.to_vec());
        let checked = tokio::task::spawn_blocking(move || {
            let begin = Instant::now();
            let found = hashes.iter().position(|hash| hash.matches(&password));
            if found.is_none() {
                rest.perform(&password);
            }
            (found, begin.elapsed())
        });
        let Ok((found, took)) = checked.await else { return Err(Refused::Busy) };
        let before = self.each.load(Ordering::Relaxed);
        self.each.store(before - before / 8 + nanos(took) / 8, Ordering::Relaxed);
        Ok(found)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Counts a check that waits or runs. Dropping it uncounts the check, so an abandoned call leaves no trace.
struct Waiting<'a> {
    /// Counter of all checks.
    all: &'a AtomicUsize,
    /// Checks that were counted before.
    ahead: usize,
}

impl<'a> Waiting<'a> {
    fn new(all: &'a AtomicUsize) -> Self {
        Self { all, ahead: all.fetch_add(1, Ordering::Relaxed) }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.all.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD_NO_PAD;
    use sha2::{Digest as _, Sha256};

    use super::*;

    fn hash(password: &[u8]) -> Hash {
        let digest = STANDARD_NO_PAD.encode(Sha256::digest(password));
        Hash::new(&format!("$sha256$salt=prefix$${digest}")).unwrap()
    }

    #[tokio::test]
    async fn the_position_of_the_matching_hash_is_found() {
        let hashing = Hashing::new(1);
        let hashes = vec![hash(b"old"), hash(b"new")];
        let rest = Work::of(&hashes);
        assert_eq!(hashing.find(b"new", hashes.clone(), rest.clone(), || false).await, Ok(Some(1)));
        assert_eq!(hashing.find(b"other", hashes, rest, || false).await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_far_longer_than_estimated_is_sent_away() {
        let hashing = Hashing::new(1);
        let _busy = hashing.free.acquire().await.unwrap();
        let found = timeout(2 * TIMEOUT, hashing.find(b"x", vec![hash(b"x")], Work::default(), || false)).await;
        assert_eq!((found, hashing.waiting.load(Ordering::Relaxed)), (Ok(Err(Refused::Busy)), 0));
    }

    #[tokio::test]
    async fn who_would_wait_too_long_is_sent_away_and_the_queue_drains() {
        let hashing = Arc::new(Hashing::new(1));
        hashing.each.store(nanos(Duration::from_secs(1)), Ordering::Relaxed);
        let permit = hashing.free.acquire().await.unwrap();
        let wait = |hashing: Arc<Hashing>| async move {
            hashing.find(b"x", vec![hash(b"x")], Work::default(), || false).await
        };
        let waiting: Vec<_> = (0..4).map(|_| tokio::spawn(wait(hashing.clone()))).collect();
        while hashing.waiting.load(Ordering::Relaxed) < 4 {
            tokio::task::yield_now().await;
        }
        assert_eq!(wait(hashing.clone()).await, Err(Refused::Busy));
        waiting.iter().for_each(tokio::task::JoinHandle::abort);
        for task in waiting {
            assert!(task.await.unwrap_err().is_cancelled());
        }
        drop(permit);
        assert_eq!(wait(hashing.clone()).await, Ok(Some(0)));
        assert_eq!(hashing.waiting.load(Ordering::Relaxed), 0);
    }
}
