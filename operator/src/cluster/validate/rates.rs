//! Checks and parses `spec.mqtt.rates`, `spec.mqtt.flapping` and `spec.listeners[].rates`, as the schema does.

use std::num::NonZeroU32;

use covey_contract::config;
use covey_crds::{Flapping, Rates};

use super::Problems;

/// `parent` is the path of the object that has the rates.
pub(super) fn validate(parent: &str, rates: &Rates, problems: &mut Problems) -> config::Rates {
    let mut count = |field: &str, count: Option<u32>, most: u32| {
        let count = count?;
        problems.range(&format!("{parent}.rates.{field}"), count, most);
        NonZeroU32::new(count)
    };
    let connections_per_address = count("connectionsPerAddress", rates.connections_per_address, 100_000);
    let publishes_per_client = count("publishesPerClient", rates.publishes_per_client, 1_000_000);
    let field = format!("{parent}.rates.bytesPerClient");
    let bytes = rates.bytes_per_client.as_ref().map(|bytes| problems.bytes(&field, bytes));
    problems.expect(bytes.is_none_or(|bytes| bytes >= 1024), &format!("{field} must be at least 1Ki"));
    // No client sends more than 4 GiB a second.
    let bytes_per_client = bytes.and_then(|bytes| NonZeroU32::new(u32::try_from(bytes).unwrap_or(u32::MAX)));
    config::Rates { connections_per_address, publishes_per_client, bytes_per_client }
}

pub(super) fn flapping(flapping: &Flapping, problems: &mut Problems) -> config::Flapping {
    problems.range("mqtt.flapping.connectsPerMinute", flapping.connects_per_minute, 10_000);
    let ban = problems.time("mqtt.flapping.ban", &flapping.ban);
    problems.expect((1..=3600).contains(&ban.as_secs()), "mqtt.flapping.ban must be between 1s and 1h");
    config::Flapping { connects_per_minute: flapping.connects_per_minute, ban }
}
