//! The result of a run, for people and for programs.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use hdrhistogram::Histogram;
use serde_json::{Map, Value};

use super::count::Faults;
use super::subscriber::Received;
use super::{Arguments, Ended};

/// Longest latency that is told apart from longer ones, in microseconds: an hour.
const LONGEST: u64 = 3_600_000_000;
/// Significant digits of latencies.
const DIGITS: u8 = 2;
/// Most errors of clients that are printed.
const ERRORS: usize = 5;
/// The latencies that are reported: name for people, name for programs, quantile.
const QUANTILES: [(&str, &str, f64); 5] = [
    ("p50", "p50Micros", 0.5),
    ("p90", "p90Micros", 0.9),
    ("p99", "p99Micros", 0.99),
    ("p99.9", "p999Micros", 0.999),
    ("max", "maxMicros", 1.0),
];

/// Format of the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Text,
    /// One object on a line.
    Json,
    /// A line of names and a line of values.
    Csv,
}

/// Returns an empty histogram of latencies in microseconds.
pub(super) fn histogram() -> Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, LONGEST, DIGITS)?)
}

/// Returns a duration in microseconds.
pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// What was measured.
pub(super) struct Report {
    /// From the begin until the end of the load, or until the last delivery or connection if that is later.
    duration: Duration,
    latencies: Histogram<u64>,
    /// Messages or CONNECTs.
    pub(super) sent: u64,
    /// Messages that the broker accepted, or CONNECTs.
    pub(super) accepted: u64,
    /// Messages that were acknowledged with an error.
    pub(super) refused: u64,
    /// Deliveries, or connections.
    pub(super) completed: u64,
    pub(super) faults: Faults,
    /// Why the run failed; empty if it did not.
    pub(super) problems: Vec<String>,
}

impl Report {
    /// Merges what clients measured. Deliveries could begin at `from`, and clients sent up to `until`; both count from the begin of the run.
    pub(super) fn new(received: &[Ended<Received>], from: Duration, until: Duration) -> Result<Self> {
        let mut latencies = histogram()?;
        for (received, _) in received {
            latencies.add(&received.latencies)?;
        }
        let last = received.iter().map(|(received, _)| received.last).fold(until, Duration::max);
        let mut report = Self {
            duration: last.saturating_sub(from),
            latencies,
            sent: 0,
            accepted: 0,
            refused: 0,
            completed: 0,
            faults: Faults::default(),
            problems: Vec::new(),
        };
        report.add_errors(received.iter().map(|(_, result)| result));
        Ok(report)
    }

    /// Adds the errors that ended clients, each text once.
    pub(super) fn add_errors<'a>(&mut self, results: impl Iterator<Item = &'a Result<()>>) {
        for error in results.filter_map(|result| result.as_ref().err()) {
            let text = format!("{error:#}");
            if self.problems.len() < ERRORS && !self.problems.contains(&text) {
                self.problems.push(text);
            }
        }
    }

    /// Returns the result in the format that was asked for.
    pub(super) fn formatted(&self, arguments: &Arguments, brokers: &str) -> String {
        let fields = self.fields(arguments, brokers);
        match arguments.output {
            Format::Text => self.text(arguments, brokers),
            Format::Json => {
                let object: Map<String, Value> =
                    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
                format!("{}\n", Value::Object(object))
            }
            Format::Csv => {
                let (names, values): (Vec<&str>, Vec<String>) =
                    fields.iter().map(|(name, value)| (*name, value.to_string())).unzip();
                format!("{}\n{}\n", names.join(","), values.join(","))
            }
        }
    }

    fn fields(&self, arguments: &Arguments, brokers: &str) -> Vec<(&'static str, Value)> {
        let mut fields = vec![
            ("scenario", Value::from(arguments.scenario.name())),
            ("brokers", Value::from(brokers)),
            ("clients", Value::from(arguments.clients)),
            ("qos", Value::from(arguments.qos)),
            ("size", Value::from(arguments.size)),
            ("micros", Value::from(micros(self.duration))),
            ("sent", Value::from(self.sent)),
            ("accepted", Value::from(self.accepted)),
            ("refused", Value::from(self.refused)),
            ("completed", Value::from(self.completed)),
            ("perSecond", Value::from(self.per_second())),
            ("lost", Value::from(self.faults.lost)),
            ("doubled", Value::from(self.faults.doubled)),
            ("outOfOrder", Value::from(self.faults.out_of_order)),
        ];
        let latency = |(_, name, quantile)| (name, Value::from(self.latencies.value_at_quantile(quantile)));
        fields.extend(QUANTILES.into_iter().map(latency));
        fields
    }

    fn per_second(&self) -> u64 {
        self.completed.saturating_mul(1_000_000) / micros(self.duration).max(1)
    }

    fn text(&self, arguments: &Arguments, brokers: &str) -> String {
        let Self { sent, accepted, refused, completed, faults, .. } = self;
        let latency = |(name, _, quantile)| {
            format!("{name} {:?}", Duration::from_micros(self.latencies.value_at_quantile(quantile)))
        };
        let latencies: Vec<String> = QUANTILES.into_iter().map(latency).collect();
        let name = arguments.scenario.name();
        let (rate, seconds) = (self.per_second(), self.duration.as_secs_f64());
        let head = format!("{name}, clients: {}, at {brokers}\n", arguments.clients);
        let latency = format!("  latency     {}\n", latencies.join(", "));
        if arguments.scenario.shape(arguments.clients).is_none() {
            return format!("{head}  connected   {completed} times in {seconds:.1} s, {rate} a second\n{latency}");
        }
        format!(
            "{head}  messages    QoS {}, {} bytes: {sent} sent, {accepted} accepted, {refused} refused\n  \
             deliveries  {completed} in {seconds:.1} s, {rate} a second\n{latency}  \
             faults      {} lost, {} doubled, {} out of order\n",
            arguments.qos, arguments.size, faults.lost, faults.doubled, faults.out_of_order
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn received(latencies: std::ops::RangeInclusive<u64>) -> Ended<Received> {
        let last = Duration::from_millis(*latencies.end());
        let mut all = histogram().unwrap();
        for latency in latencies {
            all.record(latency * 1000).unwrap();
        }
        (Received { arrivals: vec![], latencies: all, last, is_cut_off: true }, Err(anyhow::anyhow!("closed")))
    }

    fn report() -> Report {
        let clients = [received(1..=500), received(501..=1000)];
        let mut report = Report::new(&clients, Duration::from_millis(500), Duration::ZERO).unwrap();
        report.completed = 1000;
        report
    }

    #[test]
    fn percentiles_are_those_of_all_clients_together() {
        let report = report();
        for (quantile, expected) in [(0.5, 500_000), (0.99, 990_000), (1.0, 1_000_000)] {
            let found = report.latencies.value_at_quantile(quantile);
            assert!(found.abs_diff(expected) <= expected / 100, "{quantile}: {found}");
        }
        assert_eq!((report.per_second(), report.problems), (2000, vec!["closed".to_owned()]));
    }

    #[test]
    fn every_format_has_the_rate_and_the_faults() {
        let mut report = report();
        report.faults.lost = 7;
        let formatted = |format: &str| {
            let cli = Cli::parse_from(["bench", "p2p", "--output", format]);
            report.formatted(&cli.arguments, "mqtt://a:1883 mqtt://b:1883")
        };
        let text = formatted("text");
        assert!(text.contains("1000 in 0.5 s, 2000 a second") && text.contains("7 lost"), "{text}");
        let json: Value = serde_json::from_str(&formatted("json")).unwrap();
        assert_eq!((&json["perSecond"], &json["lost"], &json["scenario"]), (&2000.into(), &7.into(), &"p2p".into()));
        let csv = formatted("csv");
        let lines: Vec<Vec<&str>> = csv.lines().map(|line| line.split(',').collect()).collect();
        let lost = lines[0].iter().position(|name| *name == "lost").unwrap();
        assert_eq!((lines.len(), lines[0].len(), lines[1][lost]), (2, lines[1].len(), "7"));
    }
}
