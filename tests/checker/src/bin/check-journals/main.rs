//! Judges the journals of a worker and a publisher of tests/clients. The scenarios on Kubernetes run this program.
//!
//! `check-journals WORKER PUBLISHER COUNT` exits with 1 if the journals violate an invariant, or if the worker was owed fewer
//! than COUNT jobs.

mod journals;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, Result, bail};

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [worker, publisher, count] = arguments.as_slice() else {
        bail!("usage: check-journals WORKER PUBLISHER COUNT");
    };
    let read = |path: &str| std::fs::read_to_string(path).with_context(|| format!("failed to read {path}"));
    let count: u64 = count.parse().context("failed to parse COUNT")?;
    eprintln!("{}", journals::judge(&read(worker)?, &read(publisher)?, count)?);
    Ok(())
}
