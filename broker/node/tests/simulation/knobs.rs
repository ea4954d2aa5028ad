//! Seeds in which internal bounds of the nodes are small, so that the clients reach them all the time (docs/adr/0074-knobs.md).

use std::panic::Location;
use std::sync::OnceLock;

use crate::history::{Event, count, record};
use crate::plan::Plan;

/// Name of the count of such seeds.
pub(crate) const SEEDS: &str = "seeds with small knobs";

/// `None` in a seed with the bounds of a broker.
static CHOICE: OnceLock<Choice> = OnceLock::new();

enum Choice {
    /// Each knob is small with a chance of so many quarters. Some paths need a few small knobs, and others a usual one before them.
    Random { seed: u64, quarters: u32, spares_snapshots: bool },
    /// Those are small whose place has one of these parts.
    Named(Vec<String>),
}

/// Makes some knobs small for the rest of this process, or those that `COVEY_KNOBS` names.
pub(crate) fn begin(seed: u64, plan: &Plan) {
    // A change of size needs replicas that catch up under load. In small frames a snapshot takes longer than the small log is kept.
    let random = Choice::Random { seed, quarters: plan.small_knobs, spares_snapshots: plan.scaling.is_some() };
    let named = crate::variable("COVEY_KNOBS").map(|parts| parts.split(',').map(String::from).collect());
    CHOICE.get_or_init(|| named.map_or(random, Choice::Named));
    covey_types::simulate_knobs(is_small);
    count(SEEDS);
    record_exceptions();
}

/// Tells a new history what small knobs change for clients.
pub(crate) fn record_exceptions() {
    if are_small() {
        record(Event::FewPacketIds);
    }
}

/// Returns whether any knob may be small.
pub(crate) fn are_small() -> bool {
    CHOICE.get().is_some()
}

fn is_small(place: &'static Location<'static>) -> bool {
    match CHOICE.get().unwrap() {
        Choice::Random { spares_snapshots: true, .. } if place.file().ends_with("snapshot.rs") => false,
        Choice::Random { seed, quarters, .. } => {
            let knob = crc32c::crc32c_append(place.line(), place.file().as_bytes());
            // A checksum is linear, so the same knobs would always be small together.
            let mixed = (seed.wrapping_mul(GOLDEN_RATIO) ^ u64::from(knob)).wrapping_mul(GOLDEN_RATIO);
            mixed >> 62 < u64::from(*quarters)
        }
        Choice::Named(parts) => parts.iter().any(|part| place.to_string().contains(part)),
    }
}

/// Multiplier of Fibonacci hashing (Knuth, The Art of Computer Programming, volume 3, section 6.4).
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
