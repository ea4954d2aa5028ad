//! The plan of a seed: size and speed of the cluster, load, schedule and faults.
//!
//! Most seeds are short and have a few kinds of faults, which then meet each other often (Groce et al., "Swarm Testing", ISSTA 2012).
//! Rare events depend on the remainders of the seed, so that any hundred consecutive seeds have all of them.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::client::Pace;
use crate::faults::Fault;
use crate::world::World;
use crate::{failover, formation, hints, lasting, quiescence, resubscribe, schedules, stalls};

/// Faults that can come any number of times, in a cluster of any size.
pub(crate) const KINDS: [Fault; 20] = [
    Fault::Isolation,
    Fault::CutInbound,
    Fault::CutOutbound,
    Fault::CutPair,
    Fault::CutOneWay,
    Fault::BlockIngress,
    Fault::BlockEgress,
    Fault::BlockOneCaller,
    Fault::SlowLinks,
    Fault::BrokenConnections,
    Fault::StalledConnections,
    Fault::Pause,
    Fault::OrderlyStop,
    Fault::Kill,
    Fault::PowerCut,
    Fault::Blackout,
    Fault::InterruptedWrite,
    Fault::SlowDisk,
    Fault::HungDisk,
    Fault::FailingDisk,
];

/// Each seed that is a multiple of this is long: it has each kind of fault twice, under a light load.
const LONG_EVERY: u64 = 49;
/// Number of faults that a short seed has at least.
const MIN_FAULTS: usize = 4;

#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    /// Mean time of a write of the log.
    pub(crate) write_time: Duration,
    /// Longest time that bytes take from one node to another.
    pub(crate) link_delay: Duration,
    /// Ordinal of a node whose connections use gRPC, as in an upgrade from a version without frames.
    pub(crate) without_frames: Option<usize>,
    /// Pace of the clients between faults.
    pub(crate) pace: Pace,
    /// Most messages that a publisher sends at once.
    pub(crate) burst: usize,
    /// Forms the cluster.
    pub(crate) formation: fn(&mut World),
    /// Runs before the faults.
    pub(crate) schedule: Option<fn(&mut World)>,
    /// Set if one client has sessions with thousands of filters.
    pub(crate) has_ballast: bool,
    /// Chance of each [knob](crate::knobs) to be small, in quarters.
    pub(crate) small_knobs: u32,
    /// Set if retained messages have a [low rate](crate::retained_rate).
    pub(crate) has_retained_rate: bool,
    /// Set if nodes have [memory pressure](crate::pressure) now and then, for as long as the faults last.
    pub(crate) has_pressure: bool,
    pub(crate) subject: Option<Subject>,
    /// Set if the seed ends with the [end of all sessions](crate::departure).
    pub(crate) departs: bool,
    /// The first faults, in order.
    pub(crate) faults: Vec<Fault>,
    /// Further faults are drawn from these until the clients have completed enough operations.
    pub(crate) kinds: Vec<Fault>,
    /// Set in the seeds with [`Fault::Resize`].
    pub(crate) scaling: Option<Scaling>,
}

/// Further work of a seed, besides that of all seeds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    /// Queues are small, and further clients fill theirs.
    FullQueues,
    /// The same, but the quota of their users bounds the queues.
    FullQuotas,
    /// Further clients have wills with a delay, and sessions and messages that expire.
    Timers,
    /// The limit of retained messages is small, and they are often refused.
    RetainedLimit,
    /// The shards have no memory for further subscriptions.
    SubscriptionLimit,
    /// The seed goes on with the loss of two disks and a recovery.
    Recovery,
}

/// How an operator changes the size of a cluster of five nodes.
#[derive(Clone, Copy)]
pub(crate) struct Scaling {
    /// Number of nodes that leave before the first faults of the plan.
    pub(crate) leavers: u64,
    /// Set if a volume is deleted with its pod. Otherwise the node starts on it again when the cluster grows.
    pub(crate) deletes_volumes: bool,
    /// Number of nodes at the end.
    pub(crate) last_size: usize,
}

impl Plan {
    pub(crate) fn of(seed: u64, rng: &mut StdRng) -> Self {
        let is_long = seed.is_multiple_of(LONG_EVERY);
        let kinds = if is_long { KINDS.len() } else { rng.random_range(2..=5) };
        let mut kinds: Vec<Fault> = KINDS.sample(rng, kinds).copied().collect();
        let mut faults = if is_long { kinds.repeat(2) } else { (0..MIN_FAULTS).map(|_| pick(&kinds, rng)).collect() };
        let resizes = seed % 20 == 13;
        if resizes {
            kinds.push(Fault::Resize);
            faults.extend(vec![Fault::Resize; if is_long { 6 } else { 2 }]);
        }
        // Before a recovery a seed loses at most one disk, so that a majority is always left.
        let rolls_back = rolls_a_disk_back(seed);
        let loses_a_disk = !rolls_back && seed % 3 == 1;
        if loses_a_disk {
            faults.push(if seed % 4 == 2 { Fault::FlippedBit } else { Fault::LostDisk });
        }
        faults.shuffle(rng);
        let scaling = resizes.then(|| Scaling {
            leavers: rng.random_range(1..=2),
            // A volume is deleted before its member leaves, so it is a lost disk if the cluster grows in between.
            deletes_volumes: !loses_a_disk && !rolls_back,
            last_size: if seed % 40 == 13 { 5 } else { rng.random_range(3..=4) },
        });
        let nodes = if seed % 10 == 3 || has_lasting_faults(seed) { 5 } else { 3 };
        // These seeds have three nodes.
        let has_ballast = seed % 20 == 10;
        // These seeds are short.
        let subject = match seed % 7 {
            1 => Some(Subject::RetainedLimit),
            2 if nodes == 3 => Some(Subject::Recovery),
            4 if seed % 13 < 6 => Some(Subject::FullQueues),
            4 => Some(Subject::FullQuotas),
            5 => Some(Subject::Timers),
            6 if !has_ballast && !has_lasting_faults(seed) => Some(Subject::SubscriptionLimit),
            _ => None,
        };
        let schedule = schedule_of(seed, subject);
        // Schedules time the nodes, and thousands of filters would take thousands of entries.
        let needs_usual_knobs = schedule.is_some() || has_ballast || subject == Some(Subject::SubscriptionLimit);
        let small_knobs = if needs_usual_knobs || (seed % 17).is_multiple_of(2) { 0 } else { rng.random_range(1..=4) };
        // The times in the schedules assume fast disks and links.
        let mut time =
            |millis: [u64; 3]| Duration::from_millis(if schedule.is_some() { millis[0] } else { pick(&millis, rng) });
        Self {
            nodes,
            write_time: time([4, 10, 25]),
            link_delay: time([5, 5, 20]),
            without_frames: (seed % 11 == 6).then_some(0),
            pace: if is_long { Pace::CALM } else { Pace(rng.random_range(2..=6)) },
            burst: if is_long { 3 } else { pick(&[6, 16, 16], rng) },
            formation: if schedule.is_some() { formation::without_faults } else { formation_of(seed) },
            schedule,
            has_ballast,
            small_knobs,
            // With small knobs a reading has many slices, and each would wait half a minute.
            has_retained_rate: !needs_usual_knobs && small_knobs == 0 && seed % 19 >= 10,
            // Thousands of filters need more than the room that is left.
            has_pressure: !has_ballast && seed % 23 < 8,
            subject,
            departs: seed % 11 == 4,
            faults,
            kinds,
            scaling,
        }
    }
}

fn pick<T: Copy>(items: &[T], rng: &mut StdRng) -> T {
    *items.choose(rng).unwrap()
}

fn rolls_a_disk_back(seed: u64) -> bool {
    seed % 16 == 1
}

fn has_lasting_faults(seed: u64) -> bool {
    seed % 80 == 19
}

fn formation_of(seed: u64) -> fn(&mut World) {
    match seed % 9 {
        0 | 4 => formation::without_one,
        1 | 5 => formation::with_faults,
        _ => formation::without_faults,
    }
}

fn schedule_of(seed: u64, subject: Option<Subject>) -> Option<fn(&mut World)> {
    Some(match seed % 40 {
        _ if rolls_a_disk_back(seed) => schedules::roll_a_disk_back,
        0 | 8 => schedules::refuse_an_entry,
        2 => schedules::outwait_an_entry,
        // These seeds have five nodes.
        3 => |world| {
            schedules::end_an_epoch_during_a_will(world);
            failover::run(world);
        },
        5 | 26 => hints::run,
        6 => schedules::unbalance_the_leaders,
        // Seeds with the remainder 23 have five nodes.
        11 | 23 if seed % 80 < 40 && subject != Some(Subject::SubscriptionLimit) => stalls::run,
        7 | 23 => quiescence::run,
        12 if subject != Some(Subject::RetainedLimit) => resubscribe::run,
        14 | 34 if subject.is_none() => schedules::overtake_a_retained_write,
        15 => failover::run,
        19 if has_lasting_faults(seed) => lasting::run,
        _ if subject == Some(Subject::SubscriptionLimit) && seed % 2 == 1 => schedules::resend_a_claim,
        _ => return None,
    })
}
