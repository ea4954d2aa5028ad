//! One run: connects the clients, lets them publish and receive, and puts their counts together.
//!
//! ```text
//!  subscribe -> publish for the duration -> wait for what is missing -> count
//!      offline-drain: disconnect               connect again, then wait
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use covey_codec::{MqttStr, QoS};
use futures::future::try_join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::address::Brokers;
use super::connection::{Client, Connection};
use super::connects::Connects;
use super::count::Faults;
use super::flow::{Flow, print_progress, settled, totals};
use super::pace::Pace;
use super::publisher::{Publisher, Sent, Task};
use super::report::Report;
use super::scenario::{Session, Shape};
use super::subscriber::{Received, Subscriber};
use super::{Arguments, Ended};

/// Connections that are opened at the same time.
const AT_ONCE: usize = 100;

/// What all clients of a run share.
pub(super) struct Run<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) brokers: Arc<Brokers>,
    pub(super) qos: QoS,
    /// Distinguishes the topics and client ids from those of other runs.
    pub(super) id: u32,
    /// Ends the run early.
    pub(super) shutdown: CancellationToken,
}

impl Run<'_> {
    /// Runs the scenario.
    pub(super) async fn measure(self) -> Result<Report> {
        match self.arguments.scenario.shape(self.arguments.clients) {
            Some(shape) => Messages::new(self, shape).measure().await,
            None => self.connect().await,
        }
    }

    /// Lets all clients connect and disconnect.
    async fn connect(self) -> Result<Report> {
        let flows: Vec<Arc<Flow>> = (0..self.arguments.clients).map(|_| Arc::new(Flow::new(1))).collect();
        let progress = tokio::spawn(print_progress(flows.clone()));
        let (begin, stop) = (Instant::now(), self.stop());
        let mut tasks = Vec::new();
        for (number, flow) in (0..).zip(&flows) {
            let client = self.client("c", number, false);
            let connects = Connects::new(self.brokers.clone(), client, flow.clone(), begin)?;
            let pace = Pace::new(begin, self.arguments.rate, number, self.arguments.clients);
            tasks.push(tokio::spawn(connects.run(pace, stop.clone())));
        }
        let connected = joined(tasks).await?;
        progress.abort();
        let mut report = Report::new(&connected, Duration::ZERO, self.sent_until(begin))?;
        (report.sent, report.completed) = totals(&flows);
        report.accepted = report.completed;
        Ok(report)
    }

    /// Returns for how long the clients have sent, once they have ended. Their wait for the last answers does not count.
    fn sent_until(&self, begin: Instant) -> Duration {
        begin.elapsed().min(self.arguments.duration)
    }

    /// Returns a token that is cancelled after the duration of the run, or earlier.
    fn stop(&self) -> CancellationToken {
        let (stop, duration) = (self.shutdown.child_token(), self.arguments.duration);
        let timer = stop.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            timer.cancel();
        });
        stop
    }

    fn client(&self, role: &str, number: u32, is_durable: bool) -> Client {
        // Brokers need not accept ids of more than 23 characters [MQTT-3.1.3-5].
        Client { number, id: format!("bench-{:08x}-{role}{number}", self.id), is_durable }
    }
}

/// A run with messages.
struct Messages<'a> {
    run: Run<'a>,
    shape: Shape,
    /// By publisher. The publishers of a topic are next to each other, and so are its subscribers.
    flows: Vec<Arc<Flow>>,
}

impl<'a> Messages<'a> {
    fn new(run: Run<'a>, shape: Shape) -> Self {
        let window = shape.window(run.arguments.size);
        let flows = (0..shape.topics * shape.publishers).map(|_| Arc::new(Flow::new(window))).collect();
        Self { run, shape, flows }
    }

    async fn measure(self) -> Result<Report> {
        let subscribers = self.shape.topics * self.shape.subscribers;
        let is_offline = self.shape.session == Session::Offline;
        let mut connections = Vec::new();
        if is_offline {
            all(subscribers, async |number| self.subscribe(number).await?.leave(true).await).await?;
        } else {
            connections = all(subscribers, async |number| self.subscribe(number).await).await?;
        }
        let publishers = all(self.shape.topics * self.shape.publishers, async |number| self.publisher(number).await);
        let publishers = publishers.await?;
        let progress = tokio::spawn(print_progress(self.flows.clone()));
        let (begin, finish) = (Instant::now(), CancellationToken::new());
        let mut receiving = self.receive(connections, begin, Duration::ZERO, &finish)?;
        let sent = joined(self.publish(publishers, begin)).await?;
        let (mut from, until) = (Duration::ZERO, self.run.sent_until(begin));
        if is_offline {
            from = begin.elapsed();
            let connections = all(subscribers, async |number| self.connect(number, true).await).await?;
            receiving = self.receive(connections, begin, from, &finish)?;
        }
        // Not only the accepted ones: a message whose acknowledgement is missing may be delivered too.
        let possible: u64 = sent.iter().map(|(sent, _)| u64::from(sent.count) - sent.refused).sum();
        settled(&self.flows, possible * u64::from(self.shape.deliveries())).await;
        finish.cancel();
        let received = joined(receiving).await?;
        progress.abort();
        let mut report = Report::new(&received, from, until)?;
        self.count(&mut report, &sent, &received);
        Ok(report)
    }

    /// Returns the client of a subscriber.
    fn subscriber(&self, number: u32) -> Client {
        let client = self.run.client("s", number, self.shape.session != Session::Transient);
        // Publisher and subscriber of a pair use different brokers if there are several.
        Client { number: number + 1, ..client }
    }

    /// Connects a subscriber.
    async fn connect(&self, number: u32, resumes: bool) -> Result<Connection> {
        Connection::open(&self.run.brokers, &self.subscriber(number), resumes).await
    }

    async fn subscribe(&self, number: u32) -> Result<Connection> {
        let mut connection = self.connect(number, false).await?;
        let topic = self.topic(number / self.shape.subscribers);
        let filter = if self.shape.is_shared { format!("$share/covey-bench/{topic}") } else { topic };
        connection.subscribe(&filter, self.run.qos).await?;
        Ok(connection)
    }

    async fn publisher(&self, number: u32) -> Result<Publisher> {
        let connection = Connection::open(&self.run.brokers, &self.run.client("p", number, false), false).await?;
        let size = self.run.arguments.size;
        let task = Task {
            topic: MqttStr::try_from(self.topic(number / self.shape.publishers))?,
            qos: self.run.qos,
            retain: self.run.arguments.retain,
            size,
            index: number % self.shape.publishers,
            window: self.shape.window(size),
            deliveries: if self.shape.session == Session::Offline { 0 } else { self.shape.deliveries() },
            most: self.shape.most_messages(),
        };
        let flow = self.flows.get(number as usize).context("no such publisher")?;
        Ok(Publisher::new(connection, task, flow.clone()))
    }

    fn topic(&self, number: u32) -> String {
        format!("covey-bench/{:08x}/{number}", self.run.id)
    }

    fn publish(&self, publishers: Vec<Publisher>, begin: Instant) -> Vec<JoinHandle<Ended<Sent>>> {
        let stop = self.run.stop();
        let all = self.shape.topics * self.shape.publishers;
        let spawn = |(number, publisher): (u32, Publisher)| {
            let pace = Pace::new(begin, self.run.arguments.rate, number, all);
            tokio::spawn(publisher.run(pace, stop.clone()))
        };
        (0..).zip(publishers).map(spawn).collect()
    }

    fn receive(
        &self,
        connections: Vec<Connection>,
        begin: Instant,
        from: Duration,
        finish: &CancellationToken,
    ) -> Result<Vec<JoinHandle<Ended<Received>>>> {
        let topics = self.flows.chunks(self.shape.publishers as usize);
        let flows = topics.flat_map(|flows| (0..self.shape.subscribers).map(move |_| flows.to_vec()));
        let spawn = |(number, (connection, flows))| {
            let (brokers, client) = (self.run.brokers.clone(), self.subscriber(number));
            let subscriber = Subscriber::new(brokers, client, connection, flows, self.shape.most_messages())?;
            Ok::<_, anyhow::Error>(tokio::spawn(subscriber.run(begin, from, finish.clone())))
        };
        (0..).zip(connections.into_iter().zip(flows)).map(spawn).collect()
    }

    /// Adds what the clients counted to the report.
    fn count(&self, report: &mut Report, sent: &[Ended<Sent>], received: &[Ended<Received>]) {
        let (of_topic, is_shared) = (received.chunks(self.shape.subscribers as usize), self.shape.is_shared);
        let mut of_cut_off = Faults::default();
        for (publishers, subscribers) in sent.chunks(self.shape.publishers as usize).zip(of_topic) {
            // The broker may still have the messages of a subscriber that is cut off, or need not keep them.
            let is_share_cut_off = is_shared && subscribers.iter().any(|(received, _)| received.is_cut_off);
            let (cut_off, connected): (Vec<_>, Vec<_>) =
                subscribers.iter().partition(|(received, _)| received.is_cut_off || is_share_cut_off);
            for (faults, subscribers) in [(&mut of_cut_off, cut_off), (&mut report.faults, connected)] {
                for (index, (sent, _)) in publishers.iter().enumerate().filter(|_| !subscribers.is_empty()) {
                    let arrivals = subscribers.iter().filter_map(|(received, _)| received.arrivals.get(index));
                    faults.add(&sent.accepted, &arrivals.collect::<Vec<_>>(), is_shared);
                }
            }
        }
        let Faults { lost: unchecked, doubled, out_of_order } = of_cut_off;
        report.faults.doubled += doubled;
        report.faults.out_of_order += out_of_order;
        (report.sent, report.completed) = totals(&self.flows);
        report.accepted = sent.iter().map(|(sent, _)| sent.accepted.len()).sum();
        report.refused = sent.iter().map(|(sent, _)| sent.refused).sum();
        report.add_errors(sent.iter().map(|(_, result)| result));
        if let Some(refusal) = sent.iter().find_map(|(sent, _)| sent.refusal) {
            report.problems.push(format!("the broker refused {} messages: {refusal:?}", report.refused));
        }
        if unchecked > 0 {
            report.problems.push(format!(
                "{unchecked} deliveries are missing at disconnected subscribers, and do not count as lost"
            ));
        }
        if report.faults.lost > 0 && self.run.qos != QoS::AtMostOnce {
            let lost = report.faults.lost;
            report.problems.push(format!("LOST: {lost} deliveries of acknowledged messages did not arrive"));
        }
    }
}

/// Opens that many connections, some at the same time.
async fn all<T>(count: u32, open: impl AsyncFn(u32) -> Result<T>) -> Result<Vec<T>> {
    let numbers: Vec<u32> = (0..count).collect();
    let mut opened = Vec::new();
    for some in numbers.chunks(AT_ONCE) {
        opened.extend(try_join_all(some.iter().map(|number| open(*number))).await?);
    }
    Ok(opened)
}

async fn joined<T>(tasks: Vec<JoinHandle<T>>) -> Result<Vec<T>> {
    let mut results = Vec::new();
    for task in tasks {
        results.push(task.await?);
    }
    Ok(results)
}
