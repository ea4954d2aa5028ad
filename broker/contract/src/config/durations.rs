//! Durations as whole numbers in the configuration file, for `#[serde(with)]`.

/// Larger numbers count as this one. Adding them to a point in time could panic.
const MAX: u64 = u32::MAX as u64;

pub(super) mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(value.as_secs())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(|number| Duration::from_secs(number.min(super::MAX)))
    }
}

pub(super) mod milliseconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(u64::try_from(value.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(|number| Duration::from_millis(number.min(super::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    fn parse(text: &str) -> Result<Config, String> {
        let cluster = "cluster: {name: prod, uid: u-1, replicas: 3}";
        Config::parse(&format!("{cluster}\n{text}\n")).map_err(|error| error.to_string())
    }

    #[test]
    fn no_duration_makes_a_timer_panic() {
        let config = parse(&format!("fence: {{closeClientsAfter: {}}}", u64::MAX)).unwrap();
        assert_eq!(config.fence.close_clients_after.as_secs(), u64::from(u32::MAX));
        assert!(parse("raft: {heartbeat: 0}").unwrap_err().contains("0 < 2 x heartbeat"));
    }
}
