//! Topics for property tests.

use proptest::prelude::*;

use super::{Filter, Name};

/// Few levels, so that names and filters match often.
pub(crate) const LEVELS: [&str; 5] = ["", "a", "b", "$x", "é"];

pub(crate) fn any_name() -> impl Strategy<Value = Name> {
    let levels = prop::collection::vec(prop::sample::select(&LEVELS[..]), 1..5);
    levels.prop_map(|levels| levels.join("/")).prop_filter_map("empty", |text| text.parse().ok())
}

pub(crate) fn any_filter() -> impl Strategy<Value = Filter> {
    let level = prop_oneof![3 => prop::sample::select(&LEVELS[..]), 2 => Just("+")];
    (prop::collection::vec(level, 0..5), any::<bool>()).prop_filter_map("empty", |(mut levels, rest)| {
        if rest {
            levels.push("#");
        }
        levels.join("/").parse().ok()
    })
}

/// Returns a filter of 16 levels, which has `+` for each bit that is set and else `a`. All of them match one topic.
pub(crate) fn wildcards(bits: u16) -> String {
    (0..16).map(|level| if bits >> level & 1 == 0 { "a" } else { "+" }).collect::<Vec<_>>().join("/")
}

/// Returns the shortest time of five runs. Tests compare two such times, so that the load of the machine does not matter.
#[expect(clippy::disallowed_types, reason = "the test reads the clock, not the state machine")]
pub(crate) fn fastest(mut work: impl FnMut()) -> std::time::Duration {
    let run = |_| {
        let began = std::time::Instant::now();
        work();
        began.elapsed()
    };
    (0..5).map(run).min().unwrap()
}
