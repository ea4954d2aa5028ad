//! A client that connects and disconnects again and again, and measures how long CONNECT takes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Ended;
use super::address::Brokers;
use super::connection::{Client, Connection};
use super::flow::Flow;
use super::pace::Pace;
use super::report::{histogram, micros};
use super::subscriber::Received;

/// A client that connects.
pub(super) struct Connects {
    brokers: Arc<Brokers>,
    client: Client,
    flow: Arc<Flow>,
    begin: Instant,
    received: Received,
}

impl Connects {
    pub(super) fn new(brokers: Arc<Brokers>, client: Client, flow: Arc<Flow>, begin: Instant) -> Result<Self> {
        let received = Received { arrivals: vec![], latencies: histogram()?, last: Duration::ZERO, is_cut_off: false };
        Ok(Self { brokers, client, flow, begin, received })
    }

    /// Connects until `stop`, or until it fails.
    pub(super) async fn run(mut self, mut pace: Pace, stop: CancellationToken) -> Ended<Received> {
        let result = self.connect(&mut pace, &stop).await;
        (self.received, result)
    }

    async fn connect(&mut self, pace: &mut Pace, stop: &CancellationToken) -> Result<()> {
        for number in 0.. {
            let now = Instant::now();
            let due = pace.due(number, now);
            if due > now {
                stop.run_until_cancelled(sleep_until(due)).await;
                pace.waited(now, Instant::now());
            }
            if stop.is_cancelled() {
                break;
            }
            self.flow.sent(number, 1);
            let mut connection = Connection::open(&self.brokers, &self.client, false).await?;
            self.received.last = self.begin.elapsed();
            let latency = self.received.last.saturating_sub(pace.counts_from(due));
            self.received.latencies.saturating_record(micros(latency));
            self.flow.completed(number);
            connection.leave(false).await?;
        }
        Ok(())
    }
}
