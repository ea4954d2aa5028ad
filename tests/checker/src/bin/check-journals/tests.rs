//! Journals that were written by hand. tests/clients/mosquitto_test.go passes real ones to the program.

use crate::journals::judge;

const NEW: &str = r#"{"time": "2026-12-25T09:14:02Z", "kind": "connected"}"#;
const RESUMED: &str = r#"{"kind": "connected", "sessionPresent": true}"#;
const SUBSCRIBED: &str = r##"{"kind": "subscribed", "topic": "#", "reason": 1}"##;

fn job(topic: &str, number: u64, packet: u16, dup: bool) -> String {
    format!(r#"{{"kind": "job", "topic": "{topic}", "payload": "{number}", "packet": {packet}, "dup": {dup}}}"#)
}

/// Returns the first delivery of a job of the topic `a`.
fn got(number: u64, packet: u16) -> String {
    job("a", number, packet, false)
}

/// Returns the journal of a publisher whose jobs 1 and 2 of each topic were acknowledged, and whose job 3 was not.
fn published(topics: &[&str]) -> String {
    let mut lines = vec![NEW.to_owned(), NEW.to_owned()];
    for topic in topics {
        lines.extend(
            [1, 2].map(|number| format!(r#"{{"kind": "acknowledged", "topic": "{topic}", "number": {number}}}"#)),
        );
        lines.push(r#"{"kind": "unanswered", "number": 3}"#.to_owned());
    }
    lines.join("\n")
}

/// Returns the text before the colon in each line of the error: the names of the violated invariants.
fn violated(worker: &[&str], topics: &[&str], count: u64) -> Vec<String> {
    let Err(error) = judge(&worker.join("\n"), &published(topics), count) else { return Vec::new() };
    let text = error.to_string();
    let names = text.lines().take_while(|line| !line.contains("connections of the worker"));
    names.map(|line| line.split(':').next().unwrap().to_owned()).collect()
}

#[test]
fn repeated_unacknowledged_and_earlier_jobs_violate_nothing() {
    let (earlier, redelivered) = (job("earlier", 2, 7, true), job("a", 1, 8, true));
    // The publisher has repeated job 1, so it comes under a second packet id.
    let worker = [
        RESUMED,
        &earlier,
        SUBSCRIBED,
        &got(1, 8),
        RESUMED,
        &redelivered,
        &got(2, 9),
        SUBSCRIBED,
        &got(1, 10),
        &got(3, 11),
    ];
    let summary = judge(&worker.join("\n"), &published(&["a"]), 2).unwrap();
    assert_eq!(summary, "2 jobs acknowledged, 6 deliveries (1 under a known packet id), 2 connections of the worker");
}

#[test]
fn each_violation_is_reported_with_its_invariant() {
    let after_suback = |rest: &[&str]| violated(&[[NEW, SUBSCRIBED].as_slice(), rest].concat(), &["a"], 2);
    assert_eq!(after_suback(&[&got(1, 1)]), ["delivered"]);
    assert_eq!(after_suback(&[&got(2, 1), &got(1, 2)]), ["order"]);
    assert_eq!(after_suback(&[&got(1, 1), RESUMED, &got(1, 1), &got(2, 2)]), ["dup"]);
    assert_eq!(after_suback(&[&got(1, 1), NEW, &got(2, 2)]), ["session_kept"]);
}

#[test]
fn the_jobs_of_two_topics_are_kept_apart() {
    let worker = [NEW, SUBSCRIBED, &job("b", 1, 1, false), &got(1, 2), &got(2, 3), &job("b", 2, 4, false)];
    assert_eq!(violated(&worker, &["a", "b"], 4), Vec::<String>::new());
    assert_eq!(violated(&worker[..5], &["a", "b"], 4), ["delivered"]);
}

#[test]
fn journals_with_too_few_owed_jobs_are_vacuous() {
    assert_eq!(violated(&[NEW, SUBSCRIBED], &[], 0), ["vacuous"]);
    assert_eq!(violated(&[NEW, &got(1, 1), &got(2, 2)], &["a"], 0), ["vacuous"]);
    assert_eq!(violated(&[NEW, SUBSCRIBED, &got(1, 1), &got(2, 2)], &["a"], 3), ["vacuous"]);
}

#[test]
fn a_line_that_cannot_be_judged_is_an_error() {
    let error = |line: &str| format!("{:#}", judge(line, "", 1).unwrap_err());
    assert!(error(r#"{"kind": "job", "pay"#).contains("is no record"));
    assert!(error(r#"{"kind": "job", "payload": "x", "packet": 1}"#).contains("is no job"));
    assert!(error(r#"{"kind": "job", "payload": "1"}"#).contains("has no packet id"));
}
