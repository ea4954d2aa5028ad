//! Real faults of running brokers, while the clients record their history for the checker.
#![expect(clippy::indexing_slicing, clippy::print_stdout, reason = "as in a test function: a panic fails the test")]

mod backlog;
mod cluster;
mod fault;
mod full;
mod hung_disk;
mod ledger;
mod load;
mod names;
mod soak;
mod stalls;
mod versions;

use std::time::Duration;

use anyhow::Context as _;
use covey_tests::Result;

pub(crate) use self::cluster::MANIFEST;
pub(crate) use self::load::durable;

/// Longest wait for anything. The longest outage takes about 12 s; the rest is for slow machines.
const LIMIT: Duration = Duration::from_mins(1);

/// Returns the number in an environment variable; `None` if it is not set.
fn setting(name: &str) -> Result<Option<u64>> {
    let value = std::env::var_os(name).map(|value| value.to_string_lossy().parse());
    value.transpose().with_context(|| format!("{name} is not a number"))
}
