//! Measures the longest apply of each kind of group under the loads that are most work for their size.
//!
//! `cargo run --release -p covey-core --example apply_bench [shard] [meta] [retained]`

#![expect(clippy::unwrap_used, clippy::print_stdout, clippy::disallowed_types, reason = "a measurement, not a product")]

mod meta;
mod retained;
mod shard;

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Changes of rows by key, as a node collects them for a checkpoint.
#[derive(Default)]
struct Collected(HashMap<covey_core::Key, Option<Vec<u8>>>);

impl covey_core::Rows for Collected {
    fn add(&mut self, key: covey_core::Key, value: Vec<u8>) {
        self.put(key, value);
    }

    fn put(&mut self, key: covey_core::Key, value: Vec<u8>) {
        self.0.insert(key, Some(value));
    }

    fn delete(&mut self, key: covey_core::Key) {
        self.0.insert(key, None);
    }
}

/// The longest of the steps that were timed.
#[derive(Default)]
struct Longest(Duration);

impl Longest {
    fn time<T>(&mut self, step: impl FnOnce() -> T) -> T {
        let begin = Instant::now();
        let result = step();
        self.0 = self.0.max(begin.elapsed());
        result
    }
}

/// Prints a row with the median of five rounds for each column.
fn print_medians<const COLUMNS: usize>(what: &str, round: impl Fn() -> [Longest; COLUMNS]) {
    let rounds: [_; 5] = std::array::from_fn(|_| round());
    let median = |column: usize| {
        let mut times = rounds.each_ref().map(|round| round.get(column).unwrap().0);
        times.sort_unstable();
        format!("{:.1?}", times.get(2).unwrap())
    };
    println!("| {what} | {} |", (0..COLUMNS).map(median).collect::<Vec<_>>().join(" | "));
}

fn main() {
    let chosen: Vec<String> = std::env::args().skip(1).collect();
    let reports: [(&str, fn()); 3] = [("shard", shard::report), ("meta", meta::report), ("retained", retained::report)];
    for (group, report) in reports {
        if chosen.is_empty() || chosen.iter().any(|name| name == group) {
            report();
            println!();
        }
    }
}
