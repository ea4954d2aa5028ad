//! Turns two journals into a history for `delivered`, `order`, `dup` and `session_kept`. They have no events for the others.
//!
//! The caller starts the publisher after the worker's first SUBACK, and the worker's filter matches all of its topics. Every
//! acknowledged job is therefore owed. The four invariants need no other order between the journals, so no clock is read.
//!
//! A killed client leaves no gap that looks like a violation: the worker records a job before it acknowledges it, and a job
//! whose PUBACK the publisher has not recorded is not owed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use covey_checker::{Event, MessageId, Received, SessionId, check};
use covey_codec::QoS;
use serde::Deserialize;

/// The worker's session. All processes that write to its journal have the same client id.
const SESSION: SessionId = SessionId::Durable(0);
/// Message numbers that each topic has. A round figure keeps the job readable in a violation.
const PER_TOPIC: u64 = 1_000_000;

/// A line of a journal, as tests/clients/record.go writes it. Go omits the fields that are zero.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Record {
    kind: String,
    session_present: bool,
    topic: String,
    payload: String,
    packet: Option<u16>,
    dup: bool,
    number: u64,
}

/// The message number of job 0 of each topic. Every topic counts its jobs from 1, but messages need distinct numbers.
#[derive(Debug, Default)]
struct Offsets(BTreeMap<String, MessageId>);

impl Offsets {
    /// Returns the message number of a job.
    fn message(&mut self, topic: &str, job: u64) -> Result<MessageId> {
        ensure!(job < PER_TOPIC, "job {job} of {topic} is not below {PER_TOPIC}");
        let next = self.0.len() as u64 * PER_TOPIC;
        Ok(*self.0.entry(topic.to_owned()).or_insert(next) + job)
    }
}

/// Returns a summary of the journals. Fails with a line for each violated invariant, or else with `vacuous` if the worker
/// was owed no job or fewer than `count`.
pub(crate) fn judge(worker: &str, publisher: &str, count: u64) -> Result<String> {
    let worker = parse(worker).context("failed to parse the journal of the worker")?;
    let publisher = parse(publisher).context("failed to parse the journal of the publisher")?;
    let mut offsets = Offsets::default();
    // Only `silent` reads the lease.
    let report = check(&history(&worker, &publisher, &mut offsets)?, Duration::ZERO);
    let judged = |name: &str| report.judged.get(name).copied().unwrap_or(0);
    let (owed, repeated, least) = (judged("owed messages"), judged("repeated deliveries"), count.max(1));
    let summary = format!(
        "{} jobs acknowledged, {} deliveries ({repeated} under a known packet id), {} connections of the worker",
        of_kind(&publisher, "acknowledged").count(),
        of_kind(&worker, "job").count(),
        of_kind(&worker, "connected").count(),
    );
    let violations = report.violations.join("\n");
    ensure!(violations.is_empty(), "{violations}\n{summary}\na message is its job plus {:?}", offsets.0);
    ensure!(owed >= least, "vacuous: {owed} jobs were acknowledged after a SUBACK instead of {least}\n{summary}");
    Ok(summary)
}

fn parse(journal: &str) -> Result<Vec<Record>> {
    journal.lines().map(|line| serde_json::from_str(line).with_context(|| format!("{line:?} is no record"))).collect()
}

fn of_kind<'a>(records: &'a [Record], kind: &'a str) -> impl Iterator<Item = &'a Record> {
    records.iter().filter(move |record| record.kind == kind)
}

/// Returns the worker's events, with those of the publisher at its first SUBACK.
fn history(worker: &[Record], publisher: &[Record], offsets: &mut Offsets) -> Result<Vec<Event>> {
    let (mut events, mut owed) = (Vec::new(), subscribed_and_published(publisher, offsets)?);
    for (record, connection) in worker.iter().zip(0..) {
        match record.kind.as_str() {
            "connected" => {
                let present = record.session_present;
                events.push(Event::Connected { session: SESSION, connection, has_will: false, present, filters: None });
            }
            // This empties `owed`. The worker subscribes again on each connection, which changes nothing.
            "subscribed" => events.append(&mut owed),
            "job" => {
                let received = received(record, offsets)?;
                // The publisher's library repeats a PUBLISH without a record, so any job may arrive twice.
                events.push(Event::Repeated { message: received.message, qos: QoS::AtLeastOnce });
                events.push(Event::Delivered { session: SESSION, received, is_new: true });
            }
            _ => {}
        }
    }
    Ok(events)
}

/// Returns a subscription to each topic of the publisher, because the checker knows no wildcards, and the acknowledged jobs.
fn subscribed_and_published(publisher: &[Record], offsets: &mut Offsets) -> Result<Vec<Event>> {
    let (mut events, mut topics) = (Vec::new(), BTreeSet::new());
    for Record { topic, number, .. } in of_kind(publisher, "acknowledged") {
        if topics.insert(topic) {
            events.push(Event::Requested { session: SESSION, filter: topic.clone(), subscribe: true });
            events.push(Event::Confirmed { session: SESSION });
        }
        let message = offsets.message(topic, *number)?;
        events.push(Event::Published { message, topic: topic.clone(), retain: false });
        events.push(Event::Acknowledged { message });
    }
    Ok(events)
}

/// Returns the PUBLISH of a job. The publisher's journal may lack that job: the session also has those of earlier runs.
fn received(record: &Record, offsets: &mut Offsets) -> Result<Received> {
    let job =
        record.payload.parse().with_context(|| format!("the worker got {:?}, which is no job", record.payload))?;
    Ok(Received {
        message: offsets.message(&record.topic, job)?,
        topic: record.topic.clone(),
        packet: record.packet.with_context(|| format!("job {job} of {} has no packet id", record.topic))?,
        qos: QoS::AtLeastOnce,
        dup: record.dup,
        retain: false,
    })
}
