//! Simulated time, and the tokio runtime of one process, which runs only when it is told to.
//!
//! Invariant: of the simulation's thread and the blocking threads of all runtimes, one runs at a time.

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

use crate::retained_rate;

/// Step of the simulated time.
pub(crate) const TICK: Duration = Duration::from_millis(2);

/// Ticks since the simulation began.
static TICKS: AtomicU32 = AtomicU32::new(0);
/// Boot-time clock of the process that has its turn, in microseconds.
static BOOT_TIME: AtomicU64 = AtomicU64::new(0);
/// Hours for which all machines were suspended.
static SUSPENDED: AtomicU64 = AtomicU64::new(0);

/// Puts the clocks of this thread, of leases and of log lines on simulated time.
pub(crate) fn install() {
    tick();
    covey_node::simulate_clock(|| Duration::from_micros(BOOT_TIME.load(Ordering::Relaxed)));
    // Not `EnvFilter`: each of its hash maps would change the keys of all later ones, and with them the trace.
    let targets: Targets = crate::variable("RUST_LOG").map(|text| text.parse().unwrap()).unwrap_or_default();
    let timer: fn(&mut Writer<'_>) -> fmt::Result = |line| write!(line, "{:.3}", now().as_secs_f64());
    let lines = tracing_subscriber::fmt::layer().with_timer(timer).with_ansi(false).with_writer(std::io::stderr);
    tracing_subscriber::registry().with(lines.with_filter(targets)).with(retained_rate::count_delays()).init();
}

/// Returns the time since the simulation began.
pub(crate) fn now() -> Duration {
    TICK * TICKS.load(Ordering::Relaxed)
}

/// Advances the time by one [`TICK`].
pub(crate) fn tick() {
    TICKS.fetch_add(1, Ordering::Relaxed);
    assert_eq!(std::os::unix::process::parent_id(), 0, "preload.c is not loaded; name seeds in COVEY_SEEDS");
}

/// Suspends all machines for some hours, which only their boot-time clocks count.
pub(crate) fn suspend(hours: u64) {
    SUSPENDED.fetch_add(hours, Ordering::Relaxed);
}

/// Returns `true` once in `mean` on average, if it is called at each tick.
pub(crate) fn once_in(mean: Duration) -> bool {
    rand::random::<f64>() < TICK.div_duration_f64(mean)
}

/// Runs the tasks of one process. Dropping it ends each of them at the `await` where it is.
pub(crate) struct Scheduler {
    /// Keeps the only blocking thread busy until it is dropped, so that blocking work queues up. That also keeps tokio from
    /// advancing its clock.
    gate: Option<mpsc::Sender<()>>,
    /// `None` while the scheduler is dropped.
    runtime: Option<Runtime>,
    /// Notified when no task can run.
    idle: Arc<Notify>,
    /// Rate of this process's clocks in percent.
    rate: u32,
    /// Time of the last turn.
    last: Duration,
}

impl Scheduler {
    pub(crate) fn new() -> Self {
        let idle = Arc::new(Notify::new());
        let parked = idle.clone();
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .max_blocking_threads(1)
            // Varies the order between tasks that were woken from outside and from inside.
            .global_queue_interval(rand::random_range(1..32))
            .on_thread_park(move || parked.notify_waiters())
            .build()
            .unwrap();
        let mut scheduler =
            Self { gate: None, runtime: Some(runtime), idle, rate: rand::random_range(96..=104), last: now() };
        scheduler.run_blocking_work();
        scheduler
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().unwrap()
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime().spawn(task);
    }

    /// Advances the clocks to the present and runs tasks until all of them wait.
    pub(crate) fn run_tasks(&mut self) {
        self.set_boot_time();
        let passed = now().saturating_sub(std::mem::replace(&mut self.last, now()));
        self.runtime().block_on(async {
            tokio::time::advance(passed * self.rate / 100).await;
            self.idle.notified().await;
        });
    }

    /// Runs what was given to `spawn_blocking`, in order. Work that waits for a task would never end.
    pub(crate) fn run_blocking_work(&mut self) {
        self.set_boot_time();
        let ((gate, opened), (reached, done)) = (mpsc::channel(), mpsc::channel());
        self.runtime().spawn_blocking(move || {
            reached.send(()).unwrap();
            opened.recv().unwrap_err();
        });
        drop(self.gate.replace(gate));
        done.recv().unwrap();
    }

    /// Calls `look` with the clocks of this process. By any other clock, what it has just heard may be seconds old.
    pub(crate) fn with_clocks<T>(&self, look: impl FnOnce() -> T) -> T {
        self.set_boot_time();
        let _entered = self.runtime().enter();
        look()
    }

    /// Makes the clock of leases that of this process.
    fn set_boot_time(&self) {
        let time =
            Duration::from_hours(u64::from(self.rate) + SUSPENDED.load(Ordering::Relaxed)) + now() * self.rate / 100;
        BOOT_TIME.store(time.as_micros().try_into().unwrap(), Ordering::Relaxed);
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        // Otherwise it would run while the tasks are dropped, or beside the simulation afterwards. Blocking work that drops a
        // snapshot leaves more for the next round, and that for a third.
        for _ in 0..4 {
            self.run_blocking_work();
        }
        // With the gate closed: blocking work that a dropped task leaves is discarded, as at a crash.
        self.runtime.take().unwrap().shutdown_background();
    }
}
