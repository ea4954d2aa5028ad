//! A load for many subscribers that fails if one of them is disconnected, misses a message, or gets one twice.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::ReasonCode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Result;
use crate::client::Client;

const LIMIT: Duration = Duration::from_secs(30);

/// Lets this process, and the brokers that it starts afterwards, open as many sockets as the system permits.
///
/// # Errors
/// Fails if the limit cannot be set.
pub fn allow_many_sockets() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// Publishes to `jobs`, each job when all subscribers have the one before, and a last one after `is_done` is set. Returns the
/// number of jobs.
///
/// # Errors
/// Fails unless every subscriber gets every job, once and in order.
pub async fn deliver_until(is_done: &Cell<bool>, publisher: &mut Client, subscribers: &mut [Client]) -> Result<u32> {
    let mut jobs = 0;
    while !is_done.get() {
        deliver(publisher, subscribers, jobs).await?;
        jobs += 1;
    }
    deliver(publisher, subscribers, jobs).await.map(|()| jobs + 1)
}

/// Publishes a job, and fails unless it is the next new one of every subscriber.
async fn deliver(publisher: &mut Client, subscribers: &mut [Client], job: u32) -> Result<()> {
    let job = job.to_string();
    ensure!(publisher.publish("jobs", &job).await? == ReasonCode::Success);
    for subscriber in subscribers {
        let (_, payload) = subscriber.message(LIMIT).await?.context("a job is missing")?;
        ensure!(payload == job, "job {payload} came in place of {job}");
    }
    Ok(())
}
