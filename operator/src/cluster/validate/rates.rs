//! Checks and parses `spec.mqtt.rates`, `spec.mqtt.retainedRatePerUser`, `spec.mqtt.flapping` and `spec.listeners[].rates`.

use std::num::NonZeroU32;

use covey_contract::config;
use covey_crds::{Flapping, Quantity, Rates};

use super::Problems;

/// Highest rate of connections.
const CONNECTIONS: u32 = 100_000;
/// Highest rate of publishes.
const PUBLISHES: u32 = 1_000_000;

/// `parent` is the path of the object that has the rates.
pub(super) fn validate(parent: &str, rates: &Rates, problems: &mut Problems) -> config::Rates {
    let path = |field: &str| format!("{parent}.rates.{field}");
    config::Rates {
        connections_per_address: count(
            &path("connectionsPerAddress"),
            rates.connections_per_address,
            CONNECTIONS,
            problems,
        ),
        publishes_per_client: count(&path("publishesPerClient"), rates.publishes_per_client, PUBLISHES, problems),
        bytes_per_client: bytes(&path("bytesPerClient"), rates.bytes_per_client.as_ref(), problems),
        connections_per_user: count(&path("connectionsPerUser"), rates.connections_per_user, CONNECTIONS, problems),
        publishes_per_user: count(&path("publishesPerUser"), rates.publishes_per_user, PUBLISHES, problems),
        bytes_per_user: bytes(&path("bytesPerUser"), rates.bytes_per_user.as_ref(), problems),
        publishes_per_address: count(&path("publishesPerAddress"), rates.publishes_per_address, PUBLISHES, problems),
        bytes_per_address: bytes(&path("bytesPerAddress"), rates.bytes_per_address.as_ref(), problems),
        connections_per_listener: count(
            &path("connectionsPerListener"),
            rates.connections_per_listener,
            CONNECTIONS,
            problems,
        ),
        publishes_per_listener: count(&path("publishesPerListener"), rates.publishes_per_listener, PUBLISHES, problems),
        bytes_per_listener: bytes(&path("bytesPerListener"), rates.bytes_per_listener.as_ref(), problems),
    }
}

pub(super) fn retained(rate: Option<u32>, problems: &mut Problems) -> Option<NonZeroU32> {
    count("mqtt.retainedRatePerUser", rate, PUBLISHES, problems)
}

fn count(field: &str, count: Option<u32>, most: u32, problems: &mut Problems) -> Option<NonZeroU32> {
    let count = count?;
    problems.range(field, count, most);
    NonZeroU32::new(count)
}

fn bytes(field: &str, bytes: Option<&Quantity>, problems: &mut Problems) -> Option<NonZeroU32> {
    let bytes = problems.bytes(field, bytes?);
    problems.expect(bytes >= 1024, &format!("{field} must be at least 1Ki"));
    // No broker reads more than 4 GiB a second.
    NonZeroU32::new(u32::try_from(bytes).unwrap_or(u32::MAX))
}

pub(super) fn flapping(flapping: &Flapping, problems: &mut Problems) -> config::Flapping {
    problems.range("mqtt.flapping.connectsPerMinute", flapping.connects_per_minute, 10_000);
    let ban = problems.time("mqtt.flapping.ban", &flapping.ban);
    problems.expect((1..=3600).contains(&ban.as_secs()), "mqtt.flapping.ban must be between 1s and 1h");
    config::Flapping { connects_per_minute: flapping.connects_per_minute, ban }
}
