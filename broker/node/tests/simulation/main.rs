//! A cluster under one seed: real nodes on simulated clocks, disks and links, with clients, faults and a checker.
//!
//! ```text
//!  plan ─► faults ─► world ─┬─ clients ══ connection ── node ── log ── disk        history ─► covey-checker
//!                           ├─ network ════════════════╝  (a machine, with a scheduler of its own)
//!                           └─ operator
//! ```
//!
//! Each seed runs in a process of its own, with `preload.c`. docs/simulation.md says how to run and replay seeds, and what
//! is not simulated.

#![expect(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]
#![expect(clippy::print_stdout, reason = "the process of a seed reports on its standard output")]

mod ballast;
mod calls;
mod client;
mod connection;
mod departure;
#[expect(dead_code, reason = "the tests of the log use the rest")]
#[path = "../../../log/src/segment/tests/sim.rs"]
mod disk;
mod failover;
mod faults;
mod files;
mod formation;
mod full_queues;
mod hints;
mod history;
mod knobs;
mod lasting;
mod machine;
mod network;
mod operator;
mod plan;
mod pressure;
mod probes;
mod quiescence;
mod recovery;
mod replicas;
mod resubscribe;
mod retained_limit;
mod retained_rate;
mod scheduler;
mod schedules;
mod stalls;
mod subscription_limit;
mod timers;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};

use covey_contract::config::Fence;
// `disk` looks for it here.
use covey_log::segment;
use tempfile::TempDir;

/// Seeds that run unless `COVEY_SEEDS` names others.
const SEEDS: Range<u64> = 0..20;
/// Real time after which the process of a seed is ended, as `timeout` reads it.
const TIME_LIMIT: &str = "10m";

/// Faults that must occur, and cases that the checker must judge, in [`SEEDS`] and in each hundred of a longer range.
const EXPECTED: &[&str] = &[
    world::ELECTIONS,
    world::HINTS,
    replicas::COMPARED,
    knobs::SEEDS,
    "crashes",
    faults::PARTITIONS,
    "takeovers",
    calls::SNAPSHOTS,
    network::GRPC_CONNECTIONS,
    "lost disks",
    "disks rolled back",
    "flipped bits",
    "spread leaders",
    "orderly stops",
    operator::LEFT,
    operator::JOINED,
    files::INTERRUPTED,
    formation::FAULTS,
    formation::WITHOUT_ONE,
    schedules::REFUSALS,
    schedules::RESENT_CLAIMS,
    schedules::OVERTAKEN_WRITES,
    failover::WAITS,
    stalls::STALLS,
    lasting::LASTING,
    quiescence::FAILOVERS,
    resubscribe::ROUNDS,
    ballast::GRANTED,
    recovery::RECOVERIES,
    full_queues::CLOSED,
    retained_limit::REFUSED,
    retained_rate::DELAYS,
    pressure::FOLLOWED,
    subscription_limit::REFUSED,
    subscription_limit::REFUSED_SHARES,
    subscription_limit::FLUSHES,
    departure::DEPARTURES,
    "refusals of repeated publishes",
    "delayed wills",
    "sessions resumed in time",
    "expired sessions",
    "expired messages",
    "owed messages",
    "owed wills",
    "wills owed to transient sessions",
    "repeated deliveries",
    "copies of repeated QoS 2 publishes",
    "ended subscriptions",
    "retained copies",
    "retained copies for durable sessions",
    "messages owed to shares",
    "repeated deliveries of shares",
    "committed DISCONNECTs",
    "requests before DISCONNECT",
    "messages before DISCONNECT",
    "clean starts",
    "deliveries at QoS 0",
    "retained copies at QoS 0",
    "last messages read at QoS 0",
    "live copies behind retained ones",
];

/// How often each thing occurred.
type Counts = BTreeMap<String, u64>;

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.into_string().unwrap())
}

/// Starts the processes of seeds.
struct Runner {
    /// Has the compiled `preload.c`.
    dir: TempDir,
}

impl Runner {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("preload.c"), include_str!("preload.c")).unwrap();
        let tick = format!("-DTICK_MS={}", scheduler::TICK.as_millis());
        let arguments = ["-shared", "-fPIC", &tick, "-o", "preload.so", "preload.c"];
        assert!(Command::new("cc").args(arguments).current_dir(&dir).status().unwrap().success());
        Self { dir }
    }

    /// Returns the digest of the seed's trace and its counts; `None` if it fails.
    fn run(&self, seed: u64) -> Option<(String, Counts)> {
        // `files` needs a tmpfs.
        let data = tempfile::tempdir_in("/dev/shm").unwrap();
        let output = Command::new("timeout")
            .args(["--foreground", "--verbose", TIME_LIMIT])
            .arg(std::env::current_exe().unwrap())
            .args(["--exact", "the_promises_hold_under_faults", "--nocapture", "--quiet"])
            .env("LD_PRELOAD", self.dir.path().join("preload.so"))
            .env("COVEY_SEED", seed.to_string())
            .current_dir(&data)
            .stderr(Stdio::inherit())
            .output()
            .unwrap();
        let text = output.status.success().then(|| String::from_utf8(output.stdout).unwrap())?;
        let digest = text.lines().find_map(|line| line.strip_prefix("digest ")).unwrap();
        let counts = text.lines().filter_map(|line| line.strip_prefix("count ")?.split_once(' '));
        Some((digest.into(), counts.map(|(count, name)| (name.into(), count.parse().unwrap())).collect()))
    }
}

/// Simulates one seed in this process, and prints its digest and its counts.
fn simulate(seed: u64) {
    // The runtime would catch the panic of a task.
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("seed {seed}, at {:?}: {panic}", scheduler::now());
        std::process::exit(1);
    }));
    scheduler::install();
    files::install();
    faults::run(seed, Path::new("."));
    let history = history::take();
    let mut counts = history.counts;
    for events in &history.completed {
        let report = covey_checker::check(events, Fence::default().lease);
        assert!(report.violations.is_empty(), "{}", report.violations.join("\n"));
        for (name, count) in report.judged {
            *counts.entry(name.into()).or_default() += count;
        }
    }
    println!("count {} simulated seconds", scheduler::now().as_secs());
    println!("digest {:08x}", history.digest);
    for (name, count) in counts {
        println!("count {count} {name}");
    }
}

/// Parses a seed, or the first and the last one with a hyphen between them.
fn parse_seeds(text: &str) -> Range<u64> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    first.parse().unwrap()..last.parse::<u64>().unwrap() + 1
}

#[test]
fn the_promises_hold_under_faults() {
    match variable("COVEY_SEED") {
        Some(seed) => simulate(seed.parse().unwrap()),
        None => run_seeds(variable("COVEY_SEEDS").map_or(SEEDS, |text| parse_seeds(&text))),
    }
}

#[test]
#[ignore = "needs COVEY_NEW_SEEDS, which tests/run derives from the code of the broker"]
fn new_seeds_pass() {
    run_seeds(parse_seeds(&variable("COVEY_NEW_SEEDS").expect("COVEY_NEW_SEEDS names the seeds")));
}

/// Runs each seed in a process of its own, and fails if one does.
fn run_seeds(seeds: Range<u64>) {
    let (runner, mut failed) = (Runner::new(), Vec::new());
    let (mut total, mut hundred) = (Counts::new(), Counts::new());
    for (seed, number) in seeds.clone().zip(1_u64..) {
        if let Some((digest, counts)) = runner.run(seed) {
            println!("seed {seed}: trace {digest}, {} client operations", counts[client::OPERATIONS]);
            for (name, count) in counts {
                *total.entry(name.clone()).or_default() += count;
                *hundred.entry(name).or_default() += count;
            }
        } else {
            failed.push(seed);
        }
        // Fewer seeds may lack a rare fault.
        if number.is_multiple_of(100) || (seeds == SEEDS && seed + 1 == SEEDS.end) {
            for &name in EXPECTED {
                assert!(hundred.contains_key(name) || !failed.is_empty(), "the seeds up to {seed} had no {name}");
            }
            hundred.clear();
        }
    }
    println!("{total:#?}");
    assert!(failed.is_empty(), "seeds {failed:?} failed; COVEY_SEEDS={} replays the first", failed[0]);
}

#[test]
fn a_seed_replays_to_the_same_trace() {
    let runner = Runner::new();
    // A short seed that loses a disk.
    assert_eq!(runner.run(4).unwrap(), runner.run(4).unwrap());
}
