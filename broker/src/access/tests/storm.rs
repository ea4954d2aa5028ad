//! Logins on a node whose scheduler has a long queue of handshakes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use covey_mqtt::scheduler::{Class, Scheduler};
use tokio::task::{JoinSet, yield_now};

/// Handshakes that each take a millisecond in each turn.
const HANDSHAKES: usize = 1000;

/// Begins `work` in the turn of a handshake, and asserts that it does not wait for all others afterwards. The runtime must have one thread.
pub(in crate::access) async fn without_further_turns<F: Future>(work: F) -> F::Output {
    let (scheduler, turns) = (Scheduler::new(1), Arc::new(AtomicUsize::new(0)));
    let busy = |turns: Arc<AtomicUsize>| async move {
        loop {
            std::thread::sleep(Duration::from_millis(1));
            turns.fetch_add(1, Ordering::Relaxed);
            yield_now().await;
        }
    };
    let _others: JoinSet<()> = (0..HANDSHAKES).map(|_| scheduler.run(Class::Handshake, busy(turns.clone()))).collect();
    scheduler.run(Class::Handshake, yield_now()).await;
    let before = turns.load(Ordering::Relaxed);
    let done = scheduler.proceed(Class::Handshake, work).await;
    let passed = turns.load(Ordering::Relaxed) - before;
    assert!(passed < HANDSHAKES / 2, "{passed} handshakes have had a turn meanwhile");
    done
}
