//! Measures an access decision among 10,000 users with five rules each, and fails if one takes a microsecond on average.
//!
//! A decision includes parsing its topic. Users take turns, so that their rules are not in the nearest cache.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_types,
    reason = "a measurement reads the clock and prints its result"
)]

use std::error::Error;
use std::hint::black_box;
use std::time::{Duration, Instant};

use covey_codec::QoS;
use covey_core::access::{Action, Decision, Effect, Identity, RuleParts, Rules};

const USERS: u32 = 10_000;
const ROUNDS: u32 = 100;
const RULES: [(Effect, &str); 5] = [
    (Effect::Allow, "jobs/+"),
    (Effect::Allow, "status/#"),
    (Effect::Allow, "plant/7/+/state"),
    (Effect::Allow, "results/{clientId}/#"),
    (Effect::Deny, "jobs/secret"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let rules = RULES.map(|(effect, topic)| (effect, [topic.to_owned()]));
    let actions = &[Action::Publish, Action::Subscribe];
    let parts = rules.iter().map(|(effect, topics)| RuleParts {
        effect: *effect,
        actions,
        topics,
        max_qos: None,
        retain: None,
        on_denial: None,
    });
    let users = (0..USERS).map(|_| Rules::compile(parts.clone())).collect::<Result<Vec<_>, _>>()?;
    let (who, mut slowest) = (Identity { username: "line-7", client_id: "line-7-a" }, Duration::ZERO);
    for (topic, expected) in [
        ("jobs/deploy", Decision::Allowed(0)),
        ("results/line-7-a/1", Decision::Allowed(3)),
        ("jobs/secret", Decision::Denied(4)),
        ("plant/7/press/other", Decision::NoMatch),
    ] {
        let begin = Instant::now();
        for rules in (0..ROUNDS).flat_map(|_| &users) {
            assert_eq!(rules.decide_publish(who, &black_box(topic).parse()?, QoS::AtLeastOnce, false), expected);
        }
        let mean = begin.elapsed() / (USERS * ROUNDS);
        println!("{topic}: {expected:?} in {mean:?}");
        slowest = slowest.max(mean);
    }
    if slowest < Duration::from_micros(1) { Ok(()) } else { Err("a decision takes a microsecond or more".into()) }
}
