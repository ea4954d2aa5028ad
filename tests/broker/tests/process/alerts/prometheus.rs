//! A Prometheus with the rules of a catalogue, whose durations are divided by [`SPEED`]. The tests of the operator include
//! this file too.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use covey_operator::alerts::catalogue::Catalogue;
use covey_operator::alerts::render;
use covey_operator::scrape;
use jiff::SignedDuration;
use serde_json::Value;
use tokio::process::{Child, Command};

/// How many times as fast time runs for the alerts.
pub(super) const SPEED: u32 = 60;

/// A running Prometheus. Dropping it ends the process.
#[derive(Debug)]
pub(super) struct Prometheus {
    _process: Child,
    address: SocketAddr,
}

impl Prometheus {
    /// Starts it on `address`. `brokers` are the ports of their metrics, by ordinal, and `operator` is the address of the
    /// operator's.
    pub(super) fn start(
        folder: &Path,
        address: SocketAddr,
        catalogue: &Catalogue,
        brokers: &[u16],
        operator: SocketAddr,
    ) -> Result<Self> {
        std::fs::write(folder.join("rules.yml"), hastened(&render::rules(catalogue)?)?)?;
        let target = |(ordinal, port): (usize, &u16)| {
            let labels = format!("{{namespace: default, mqtt_cluster: prod, pod: prod-{ordinal}}}");
            format!("{{targets: ['127.0.0.1:{port}'], labels: {labels}}}")
        };
        let targets: Vec<String> = brokers.iter().enumerate().map(target).collect();
        let config = format!(
            "global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}}\n\
             rule_files: [rules.yml]\nscrape_configs:\n\
             - job_name: mqtt-broker\n  static_configs: [{}]\n\
             - job_name: mqtt-operator\n  honor_labels: true\n  static_configs: [{{targets: ['{operator}']}}]\n",
            targets.join(", ")
        );
        std::fs::write(folder.join("prometheus.yml"), config)?;
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", folder.join("prometheus.yml").display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("prometheus").display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--log.level=error")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("prometheus is not in PATH: tests/kubernetes/build makes it and prints its folder")?;
        Ok(Self { _process: process, address })
    }

    /// Returns the names of the alerts that fire.
    pub(super) async fn firing(&self) -> Result<BTreeSet<String>> {
        let host = self.address.ip().to_string();
        let answer = scrape::get(&host, self.address.port(), "/api/v1/alerts", Duration::from_secs(2)).await?;
        let answer: Value = serde_json::from_slice(&answer)?;
        let alerts = answer.pointer("/data/alerts").and_then(Value::as_array).context("no alerts in the answer")?;
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        Ok(firing.filter_map(|alert| Some(alert.pointer("/labels/alertname")?.as_str()?.to_owned())).collect())
    }
}

/// Divides the `for` of each rule, and the time ranges of its expression.
fn hastened(rules: &str) -> Result<String> {
    let mut text = String::new();
    for line in rules.lines() {
        if let Some(hold) = line.trim_start().strip_prefix("for: ") {
            let indent = line.len() - line.trim_start().len();
            writeln!(text, "{:indent$}for: {}", "", shorter(hold)?)?;
            continue;
        }
        let mut pieces = line.split('[');
        text.push_str(pieces.next().unwrap_or_default());
        for piece in pieces {
            let (range, rest) = piece.split_once(']').context("a time range without an end")?;
            let range: Vec<String> = range.split(':').map(shorter).collect::<Result<_>>()?;
            write!(text, "[{}]{rest}", range.join(":"))?;
        }
        text.push('\n');
    }
    Ok(text)
}

fn shorter(duration: &str) -> Result<String> {
    let duration: SignedDuration = duration.parse().with_context(|| format!("not a duration: {duration}"))?;
    Ok(format!("{}ms", duration.as_millis() / i128::from(SPEED)))
}

#[test]
fn durations_are_divided() -> Result<()> {
    let rules = "  - alert: A\n    expr: deriv(sum(x)[30m:1m]) > 0 and rate(y[5m]) > 1\n    for: 30s\n";
    let fast = "  - alert: A\n    expr: deriv(sum(x)[30000ms:1000ms]) > 0 and rate(y[5000ms]) > 1\n    for: 500ms\n";
    assert_eq!(hastened(rules)?, fast);
    Ok(())
}
