//! Hostile clients on every kind of listener. The broker survives them within its default memory limit, serves others
//! meanwhile, and returns the memory afterwards.
//!
//! An attack takes some seconds here. `COVEY_TEST_ATTACK_SECONDS=60` makes it a minute each (docs/testing.md).

mod attacks;
mod cgroup;
mod connections;
mod cores;
mod crowds;
mod hoards;
mod outage;
mod probe;
mod stalled;
mod subscribers;
mod target;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use covey_tests::local::{Local, free_ports};
use covey_tests::{Result, wait};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::attacks::Attack;
use self::cores::Cores;
use self::probe::Probe;
use self::target::Target;
use super::folder;
use super::listeners::{Authority, LISTENERS, tunnel};
use super::memory::memory;

/// The attacks, with the number of attackers.
const ATTACKS: [(Attack, usize); 23] = [
    (Attack::Silence, 400),
    (Attack::SlowConnect, 200),
    (Attack::HalfHandshake, 200),
    (Attack::EndlessRequest, 200),
    (Attack::RandomBytes, 16),
    (Attack::HugePackets, 40),
    (Attack::WrongPasswords, 300),
    (Attack::ReusedIds, 4),
    (Attack::Abandoned, 200),
    (Attack::Subscriptions, 2),
    (Attack::LongFilters, 4),
    (Attack::LongUnsubscribes, 4),
    (Attack::Sessions, 4),
    (Attack::Resumes, 1),
    (Attack::Floods, 3),
    (Attack::SlowReaders, 16),
    (Attack::Unacknowledged, 4),
    (Attack::UnreleasedQos2, 4),
    (Attack::RetainedMessages, 4),
    (Attack::RetainedFloods, 4),
    (Attack::Searches, 5),
    (Attack::Replays, 5),
    (Attack::Takeovers, 4),
];
/// Seconds of an attack unless `COVEY_TEST_ATTACK_SECONDS` says otherwise.
const SECONDS: u64 = 4;
/// Shortest time without an attack, in which the latency of others is measured.
const CALM: Duration = Duration::from_secs(5);
/// Pause of an attacker between two rounds.
const PAUSE: Duration = Duration::from_millis(10);
/// `resources.limits.memory` of a broker by default.
const MEMORY_LIMIT: u64 = 1 << 30;
/// Time after which the memory must have been returned.
const RETURNED_AFTER: Duration = Duration::from_mins(1);
/// Bytes beyond the 10 % that a broker may keep: the caches and records of its allocator, and a part of the cache of the state store. Right
/// after the attacks it has about twice as much.
const MEMORY_SLACK: u64 = 32 << 20;
/// Time beyond the doubled p99. Attackers, the probe and a broker with assertions share two cores here, so a message
/// waits for the processor several times.
const LATENCY_SLACK: Duration = Duration::from_millis(250);
/// The same in an ordinary run, where other tests share the cores too.
const LATENCY_SLACK_BESIDE_OTHERS: Duration = Duration::from_secs(2);

#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
fn number(variable: &str, default: u64) -> Result<u64> {
    std::env::var(variable).map_or(Ok(default), |text| text.parse()).with_context(|| format!("{variable} is a number"))
}

/// Returns the duration of each attack.
fn duration() -> Result<Duration> {
    number("COVEY_TEST_ATTACK_SECONDS", SECONDS).map(Duration::from_secs)
}

/// Returns the rates that `COVEY_TEST_RATES` has, as the YAML of `spec.mqtt`. The default is none.
#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
fn rates() -> Option<String> {
    std::env::var("COVEY_TEST_RATES").ok()
}

/// Returns the manifest with the [`rates`].
fn with_rates(manifest: &str) -> Result<String> {
    let Some(rates) = rates() else { return Ok(manifest.to_owned()) };
    let (head, spec) = manifest.split_once("\nspec:\n").context("the manifest has no spec")?;
    Ok(format!("{head}\nspec:\n  mqtt: {rates}\n{spec}"))
}

/// Returns the attacks that `COVEY_TEST_ATTACKS` names, separated by commas. The default is all.
#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
fn chosen() -> Result<Vec<(Attack, usize)>> {
    let Ok(names) = std::env::var("COVEY_TEST_ATTACKS") else { return Ok(ATTACKS.to_vec()) };
    let find = |name| ATTACKS.into_iter().find(|(attack, _)| format!("{attack:?}") == name);
    names.split(',').map(|name| find(name).with_context(|| format!("no attack is named {name}"))).collect()
}

/// Returns the time beyond the doubled p99 for attacks of this duration. A broker with rates and a core of its own gets none.
fn latency_slack(time: Duration) -> Duration {
    if time == Duration::from_secs(SECONDS) {
        LATENCY_SLACK_BESIDE_OTHERS
    } else if rates().is_some() && Cores::from_environment() == Cores::Separate {
        Duration::ZERO
    } else {
        LATENCY_SLACK
    }
}

/// Finds the ways to the listeners of broker 0.
async fn target(local: &Local, authority: &Authority) -> Result<Target> {
    let mut target = Target::default();
    for (position, (_, has_tls, has_web_socket)) in LISTENERS.into_iter().enumerate() {
        let socket = local.listener(0, position);
        target.streams.push(tunnel(socket.clone(), has_tls, has_web_socket, authority.client.clone()).await?);
        if has_web_socket {
            target.requests.push(tunnel(socket.clone(), has_tls, false, authority.client.clone()).await?);
        }
        if has_tls {
            target.tls.push(socket.clone());
        }
        target.sockets.push(socket);
    }
    Ok(target)
}

/// Runs an attack. Returns the number of sockets that it has opened, and of answers that it has counted.
async fn run(attack: Attack, attackers: usize, target: &Target, time: Duration) -> [usize; 2] {
    let (opened, answered) = Default::default();
    let target = Arc::new(Target { from: attack.address(), opened, answered, ..target.clone() });
    let mut tasks = JoinSet::new();
    for attacker in 0..attackers {
        let target = target.clone();
        tasks.spawn(async move {
            loop {
                // The broker ends most rounds, as it should.
                attack.round(&target, attacker).await.ok();
                sleep(PAUSE).await;
            }
        });
    }
    sleep(time).await;
    tasks.shutdown().await;
    [&target.opened, &target.answered].map(|count| count.load(Ordering::Relaxed))
}

/// Returns the bytes that a process has allocated. Its code does not count: the kernel loads and drops that as it likes.
fn resident(pid: u32) -> Result<u64> {
    memory(pid, "RssAnon:")
}

/// The attacked broker, and clients that behave.
struct Scene {
    pid: u32,
    target: Target,
    /// A transient session of the attacked broker.
    probe: Probe,
    /// A durable one.
    durable: Probe,
    /// Of a broker that is not attacked and shares only the machine. Its client waits for no lock and no task of the attacked one.
    control: Probe,
}

impl Scene {
    /// Returns the p99 of each probe since the last call.
    async fn p99(&mut self) -> Result<(Duration, Duration, Duration)> {
        tokio::try_join!(self.probe.p99(), self.durable.p99(), self.control.p99())
    }

    /// Prints a row with the latencies since the last one, and returns the p99 of the transient and of the durable session.
    #[expect(clippy::print_stdout, reason = "the figures are for docs/testing.md")]
    async fn report(&mut self, what: &str) -> Result<[Duration; 2]> {
        let (p99, durable, control) = self.p99().await.context(what.to_owned())?;
        let kib = resident(self.pid)? >> 10;
        println!("{what}: p99 {p99:.2?}, durable {durable:.2?}, control {control:.2?}, {kib} KiB afterwards");
        Ok([p99, durable])
    }

    /// Returns both p99 over this time without an attack.
    async fn rest(&mut self, time: Duration) -> Result<[Duration; 2]> {
        // These are from the start of the brokers, or from the former round.
        self.p99().await?;
        sleep(time).await;
        self.report("no attack").await
    }

    /// Makes each attack for this time, and returns those that delay others too much. `calm` has both p99 without an attack.
    async fn attack(&mut self, time: Duration, calm: [Duration; 2]) -> Result<Vec<(Attack, [Duration; 2])>> {
        let mut late = vec![];
        for (attack, attackers) in chosen()? {
            let [sockets, answers] = run(attack, attackers, &self.target, time).await;
            let p99 = self.report(&format!("{attack:?} with {sockets} sockets and {answers} counted answers")).await?;
            // On a busy machine the preparation can outlast an ordinary run.
            let needs_answers = attack.counts_answers() && time != Duration::from_secs(SECONDS);
            assert!(answers > 0 || !needs_answers, "{attack:?}: the attackers got nothing that they asked for");
            assert!(sockets >= attackers, "{attack:?}: only {sockets} of {attackers} attackers have connected");
            if std::iter::zip(p99, calm).any(|(p99, calm)| p99 > 2 * calm + latency_slack(time)) {
                late.push((attack, p99));
            }
        }
        Ok(late)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn hostile_clients_neither_exhaust_a_broker_nor_delay_others() -> Result<()> {
    let (folder, authority, time, cores) = (folder().await?, Authority::new()?, duration()?, Cores::from_environment());
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, with_rates(&authority.manifest(1)?)? + probe::USER)?;
    let start = async |name| Local::start_by(cores.covey()?, &file, &folder.path().join(name), free_ports(4)?).await;
    let (local, other) = (start("attacked").await?, start("control").await?);
    let (pid, target) = (local.pid(0)?, target(&local, &authority).await?);
    cores.arrange(other.pid(0)?).await?;
    let (probe, durable, control) = (Probe::transient(&local)?, Probe::durable(&local)?, Probe::transient(&other)?);
    let mut scene = Scene { pid, target, probe, durable, control };
    let mut at_start = None;

    for round in 1..=number("COVEY_TEST_ATTACK_ROUNDS", 1)? {
        let calm = scene.rest(time.max(CALM)).await?;
        let before = *at_start.get_or_insert(resident(pid)?);
        let late = scene.attack(time, calm).await?;
        let peak = memory(pid, "VmHWM:")?;
        assert!(peak < MEMORY_LIMIT, "the broker took {} MiB", peak >> 20);
        // A long run reports what is left at the end of the time, not the first value within the slack.
        let pause = if time == Duration::from_secs(SECONDS) { Duration::ZERO } else { RETURNED_AFTER };
        sleep(pause).await;
        let is_returned = async || resident(pid).ok().filter(|now| *now <= before + before / 10 + MEMORY_SLACK);
        let now = wait::until("the memory is returned", RETURNED_AFTER.saturating_sub(pause), is_returned).await?;
        println!("after round {round}: {} KiB; at the start {} KiB; peak {} KiB", now >> 10, before >> 10, peak >> 10);
        assert!(late.is_empty(), "p99 was {calm:?} before, and during attacks {late:?}");
    }
    assert_eq!(local.pid(0)?, pid, "the broker was restarted");
    tokio::try_join!(local.stop(), other.stop()).map(drop)
}
