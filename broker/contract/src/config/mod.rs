//! The broker's configuration file. The operator or `covey local` writes it, and every broker of a cluster reads the
//! same one.

mod authentication;
mod durations;
mod listener;
mod mqtt;
mod rates;
mod sql_query;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use authentication::{Authentication, Dialect, Driver, Http, Jwt, Sql};
pub use listener::{ClientAuth, Credentials, Listener, Protocol, WebSocket};
pub use mqtt::Mqtt;
pub use rates::{Flapping, Rates};
pub use sql_query::{BadQuery, Parameter, SqlQuery};

use self::durations::{milliseconds, seconds};
use crate::names;

/// Content of `broker.yaml`. Unknown fields are refused; absent ones have their default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Config {
    /// Identity of the cluster.
    pub cluster: Cluster,
    /// Ports for clients.
    #[serde(default)]
    pub listeners: Vec<Listener>,
    /// Addresses and ports of the nodes.
    #[serde(default)]
    pub peers: Peers,
    /// Limits of the protocol.
    #[serde(default)]
    pub mqtt: Mqtt,
    /// Limits of sessions.
    #[serde(default)]
    pub sessions: Sessions,
    /// Lease times.
    #[serde(default)]
    pub fence: Fence,
    /// Reserve of the data volume.
    #[serde(default)]
    pub storage: Storage,
    /// Raft timing.
    #[serde(default)]
    pub raft: Raft,
    /// Directories.
    #[serde(default)]
    pub paths: Paths,
    /// Disconnection of clients when the broker stops.
    #[serde(default)]
    pub drain: Drain,
    /// Whether clients without user name and password are admitted, with the rules of the user "".
    #[serde(default)]
    pub anonymous: bool,
    /// Sources of users besides the access document.
    #[serde(default)]
    pub authentication: Authentication,
}

/// Identity of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Cluster {
    /// Name of the `MqttCluster`.
    pub name: String,
    /// UID of the `MqttCluster`, which the URIs of certificates contain.
    pub uid: String,
    /// Cluster id (UUID), set by `covey local` after formation and never in Kubernetes. A node refuses a disk of another
    /// cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Number of nodes that a node with an empty disk asks to be admitted, with the ordinals `0..replicas`. In Kubernetes
    /// at most 3, whatever the size of the cluster is: these nodes every cluster has.
    pub replicas: u32,
    /// Number of shards of durable sessions. It cannot change after formation.
    #[serde(default = "default_shards")]
    pub shards: u16,
}

fn default_shards() -> u16 {
    8
}

/// Addresses and ports of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Peers {
    /// Host name of a node; `{ordinal}` is replaced.
    pub host: String,
    /// IP address that every port of the node is bound to. 0.0.0.0 means all addresses, those of IPv6 too.
    pub bind: String,
    /// Port of ordinal 0 for other brokers.
    pub port: u16,
    /// Port of ordinal 0 for the operator.
    pub admin_port: u16,
    /// Port of ordinal 0 for HTTP.
    pub http_port: u16,
    /// Distance between the ports of two consecutive ordinals: 0 in Kubernetes, 1 if nodes share an address.
    pub port_step: u16,
}

impl Default for Peers {
    fn default() -> Self {
        Self {
            host: "127.0.0.1".into(),
            bind: "127.0.0.1".into(),
            port: names::PORT_PEER,
            admin_port: names::PORT_ADMIN,
            http_port: names::PORT_HTTP,
            port_step: 1,
        }
    }
}

impl Peers {
    /// Returns the host name of a peer.
    pub fn host_of(&self, ordinal: u32) -> String {
        self.host.replace("{ordinal}", &ordinal.to_string())
    }

    /// Returns the port of a node, given the port of ordinal 0. Saturates at 65,535.
    pub fn port_of(&self, port: u16, ordinal: u32) -> u16 {
        let step = u32::from(self.port_step).saturating_mul(ordinal);
        u16::try_from(u32::from(port).saturating_add(step)).unwrap_or(u16::MAX)
    }
}

/// Policy for a message whose session has a full queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueFullPolicy {
    /// Queued messages are kept; the new message is not stored and counts as missed.
    #[default]
    RejectNewest,
}

/// Limits of sessions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Sessions {
    /// Expiry of an MQTT 5 session with Clean Start 0, a client id of its own and no Session Expiry Interval; in
    /// seconds.
    #[serde(with = "seconds")]
    pub expiry_when_unset: Duration,
    /// Upper bound of every session expiry, and the expiry of a 3.1.1 session with Clean Session 0; in seconds.
    #[serde(with = "seconds")]
    pub expiry_max: Duration,
    /// Messages in the queue of one session.
    pub max_queued_messages: u32,
    /// Bytes in the queue of one session.
    pub max_queued_bytes: u64,
    /// Policy for a message whose session has a full queue.
    pub queue_full_policy: QueueFullPolicy,
    /// Subscriptions of one session.
    pub max_subscriptions: u32,
    /// Durable sessions of one user. Each shard admits an equal part of them.
    pub max_per_user: u32,
    /// Bytes in all queues of one user; `None` for any number. Each shard admits an equal part of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_queued_bytes_per_user: Option<u64>,
}

impl Default for Sessions {
    fn default() -> Self {
        Self {
            expiry_when_unset: Duration::from_hours(2),
            expiry_max: Duration::from_hours(168),
            max_queued_messages: 100_000,
            max_queued_bytes: 64 << 20,
            queue_full_policy: QueueFullPolicy::RejectNewest,
            max_subscriptions: 10_000,
            max_per_user: 100_000,
            max_queued_bytes_per_user: None,
        }
    }
}

/// Lease times: when a node that lost contact to the majority stops serving.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Fence {
    /// Duration of a lease in seconds, counted from the time at which the node sent the granted renewal.
    #[serde(with = "seconds")]
    pub lease: Duration,
    /// Time in seconds after the end of its lease at which a node closes its clients.
    #[serde(with = "seconds")]
    pub close_clients_after: Duration,
}

impl Default for Fence {
    fn default() -> Self {
        Self { lease: Duration::from_secs(3), close_clients_after: Duration::from_secs(5) }
    }
}

/// Reserve of the data volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Storage {
    /// Free space below which the volume counts as low, in percent of the volume.
    pub reserve_percent: u8,
    /// Lower bound of that space in bytes; on volumes below 5 GiB at most a tenth of the volume.
    pub reserve_min_bytes: u64,
}

impl Default for Storage {
    fn default() -> Self {
        Self { reserve_percent: 10, reserve_min_bytes: 512 << 20 }
    }
}

/// Raft timing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Raft {
    /// Interval of heartbeats in milliseconds.
    #[serde(with = "milliseconds")]
    pub heartbeat: Duration,
    /// Shortest election timeout in milliseconds.
    #[serde(with = "milliseconds")]
    pub election_min: Duration,
    /// Longest election timeout in milliseconds.
    #[serde(with = "milliseconds")]
    pub election_max: Duration,
}

impl Default for Raft {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(200),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(620),
        }
    }
}

/// Directories of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Paths {
    /// Data directory.
    pub data: PathBuf,
    /// Mounted access Secret.
    pub access: PathBuf,
    /// Mounted peer certificate.
    pub peer_tls: PathBuf,
    /// Mounted certificates of listeners, each in a folder with the listener's name.
    pub listeners: PathBuf,
    /// Mounted credentials for `authentication.sql`.
    pub sql: PathBuf,
}

impl Default for Paths {
    fn default() -> Self {
        Self {
            data: names::PATH_DATA.into(),
            access: names::PATH_ACCESS.into(),
            peer_tls: names::PATH_PEER_TLS.into(),
            listeners: names::PATH_LISTENERS.into(),
            sql: names::PATH_SQL.into(),
        }
    }
}

/// Disconnection of clients when the broker stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Drain {
    /// Clients that are disconnected per second.
    pub rate: u32,
    /// Time in seconds after which the remaining clients are disconnected at once.
    #[serde(with = "seconds")]
    pub deadline: Duration,
    /// Host name under which clients reach a single broker; `{ordinal}` is replaced. With it, DISCONNECT names another broker.
    pub server_reference: Option<String>,
}

impl Default for Drain {
    fn default() -> Self {
        // As many clients as a node takes by default, 20,000, leave within the deadline.
        Self { rate: 200, deadline: Duration::from_mins(2), server_reference: None }
    }
}

/// Reason why a configuration file is refused.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to read the configuration {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("failed to parse the configuration: {0}")]
    Parse(String),
    #[error("the configuration is not usable: {0}")]
    Invalid(&'static str),
}

impl Config {
    /// Reads and checks a file. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not pass [`Config::parse`].
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_path_buf(), source })?;
        Self::parse(&text)
    }

    /// Parses and checks the text of a file.
    ///
    /// # Errors
    /// Fails if the text is no YAML of this structure or does not pass [`Config::check`].
    pub fn parse(text: &str) -> Result<Self, Error> {
        // On one line, because the last line of a broker's log is what the operator quotes.
        let parsed = serde_saphyr::from_str(text);
        let config: Self = parsed.map_err(|error| Error::Parse(error.without_snippet().to_string()))?;
        config.check()?;
        Ok(config)
    }

    /// Checks the bounds that the types do not express.
    ///
    /// # Errors
    /// Returns the bound that does not hold.
    pub fn check(&self) -> Result<(), Error> {
        if self.cluster.replicas == 0 || self.cluster.shards == 0 {
            return Err(Error::Invalid("cluster.replicas and cluster.shards must be at least 1"));
        }
        if self.mqtt.max_packet_size > 16 << 20 {
            return Err(Error::Invalid("mqtt.maxPacketSize must not exceed 16 MiB"));
        }
        if let Some(sql) = &self.authentication.sql {
            sql.check().map_err(Error::Invalid)?;
        }
        let Raft { heartbeat, election_min, election_max, .. } = self.raft;
        if heartbeat.is_zero() || heartbeat * 2 > election_min || election_min >= election_max {
            return Err(Error::Invalid("raft: 0 < 2 x heartbeat <= electionMin < electionMax must hold"));
        }
        // Leases must survive the loss of the meta leader: two rounds of detection and election and one renewal fit in
        // one.
        if self.fence.lease < election_max * 4 + self.fence.lease / 6 {
            return Err(Error::Invalid(
                "fence.lease must be at least 4 x raft.electionMax plus one renewal (lease / 6)",
            ));
        }
        Ok(())
    }

    /// Returns the text of the file. It has no field that has its default value: a broker refuses fields that it does not
    /// know, and one of an earlier version shall read the file of a later operator until somebody uses a new field.
    ///
    /// # Errors
    /// Fails if the configuration cannot be serialized.
    pub fn to_yaml(&self) -> Result<String, Error> {
        write(self, &self.cluster)
    }
}

/// Writes the fields of a configuration that differ from the defaults. The cluster has no default.
fn write<C: Serialize + DeserializeOwned>(config: &C, cluster: &Cluster) -> Result<String, Error> {
    let parse = |error: serde_json::Error| Error::Parse(error.to_string());
    let default: C = serde_json::from_value(serde_json::json!({"cluster": cluster})).map_err(parse)?;
    let mut text = serde_json::to_value(config).map_err(parse)?;
    let mut default = serde_json::to_value(default).map_err(parse)?;
    default.as_object_mut().map(|fields| fields.remove("cluster"));
    remove_defaults(&mut text, &default);
    serde_saphyr::to_string(&text).map_err(|error| Error::Parse(error.to_string()))
}

/// Removes every field of `value` that has the same value in `default`.
fn remove_defaults(value: &mut serde_json::Value, default: &serde_json::Value) {
    let (Some(fields), Some(defaults)) = (value.as_object_mut(), default.as_object()) else { return };
    fields.retain(|name, field| defaults.get(name) != Some(field));
    for (name, field) in fields {
        if let Some(default) = defaults.get(name) {
            remove_defaults(field, default);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minimal() -> String {
        "cluster: {name: prod, uid: u-1, replicas: 3}\nlisteners: [{name: mqtt, port: 1883}]\n".into()
    }

    #[test]
    fn defaults_are_usable_and_survive_a_round_trip() {
        let config = Config::parse(&minimal()).unwrap();
        assert_eq!(config.cluster.shards, 8);
        assert_eq!(Config::parse(&config.to_yaml().unwrap()).unwrap(), config);
    }

    #[test]
    fn the_file_names_only_what_differs_from_the_defaults() {
        let changed = "mqtt: {maxRetainedBytes: 77}\ndrain: {rate: 7}\nanonymous: true\n";
        let config = Config::parse(&format!("{}{changed}", minimal())).unwrap();
        let text = config.to_yaml().unwrap();
        let fields: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
        let mut names: Vec<&String> = fields.as_object().unwrap().keys().collect();
        names.sort();
        assert_eq!(names, ["anonymous", "cluster", "drain", "listeners", "mqtt"], "{text}");
        assert_eq!(fields["mqtt"], serde_json::json!({"maxRetainedBytes": 77}));
        assert_eq!(fields["drain"], serde_json::json!({"rate": 7}));
        assert_eq!(Config::parse(&text).unwrap(), config);
    }

    /// The configuration that a later operator writes: it has one more field.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Later {
        cluster: Cluster,
        #[serde(default)]
        listeners: Vec<Listener>,
        #[serde(default)]
        far_ahead: u32,
    }

    #[test]
    fn a_broker_reads_the_file_of_a_later_operator_until_a_new_field_is_used() {
        let mut later: Later = serde_saphyr::from_str(&minimal()).unwrap();
        let unused = write(&later, &later.cluster).unwrap();
        assert_eq!(Config::parse(&unused).unwrap(), Config::parse(&minimal()).unwrap());
        later.far_ahead = 1;
        let error = Config::parse(&write(&later, &later.cluster).unwrap()).unwrap_err().to_string();
        assert!(error.contains("unknown field `farAhead`") && !error.contains('\n'), "{error}");
    }

    #[test]
    fn a_plain_listener_has_no_field_that_an_earlier_broker_lacks() {
        let text = Config::parse(&minimal()).unwrap().to_yaml().unwrap();
        let fields: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!(fields["listeners"], serde_json::json!([{"name": "mqtt", "protocol": "mqtt", "port": 1883}]));
        let proxied = minimal().replace("port: 1883", "port: 1883, proxies: [10.0.0.0/8], proxyPort: 11883");
        let config = Config::parse(&proxied).unwrap();
        assert_eq!(Config::parse(&config.to_yaml().unwrap()).unwrap(), config);
    }

    #[test]
    fn a_lease_shorter_than_two_elections_is_refused() {
        let error = Config::parse(&format!("{}fence: {{lease: 1}}\n", minimal())).unwrap_err();
        assert!(error.to_string().contains("fence.lease"), "{error}");
    }
}
