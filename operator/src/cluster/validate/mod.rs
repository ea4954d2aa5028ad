//! Step *validate* of a pass: parses and checks the resource. Pure; `covey local` calls it for the same manifests.
//!
//! Repeats the checks of the CRD's schema, because the manifests of `covey local` do not pass through an API server.

mod authentication;
mod bans;
mod listeners;
mod metadata;
mod network;
mod placement;
mod pod_security;
mod pod_template;
mod proxy;
mod rates;
mod resources;
mod rollout;
mod service;

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use covey_contract::bans::Ban;
use covey_contract::{access, config, logging, names};
use covey_crds::{
    AccessMode, DeletionPolicy, Image, LogFormat, LogLevel, Logging, Metadata, MqttCluster, MqttClusterSpec,
    OnPartialDeny, PullPolicy, Quantity, ReplaceLostVolume, ScaleDownPolicy, Service, Time, format,
};

pub use authentication::{ValidatedHttp, ValidatedJwt, ValidatedSql};
pub(crate) use listeners::protocol_of;
pub use listeners::{ListenerSecrets, SecretFiles};
pub use network::ValidatedNetwork;
pub use placement::ValidatedPlacement;
pub use pod_template::ValidatedPodTemplate;
pub use proxy::ValidatedProxy;
pub use rollout::ValidatedRollout;
pub(crate) use service::port_of;

use super::size;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The brokers' image if neither the manifest nor the operator's options name one.
pub const DEFAULT_IMAGE: &str = concat!("covey:", env!("CARGO_PKG_VERSION"));
/// The image of HAProxy if neither the manifest nor the operator's options name one.
pub const DEFAULT_PROXY_IMAGE: &str = "haproxy:3.2";

/// Image settings of clusters whose manifest names none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageDefaults {
    /// Image of the brokers with tag or digest.
    pub image: String,
    /// Image of HAProxy with tag or digest.
    pub proxy: String,
    /// Names of Secrets with the credentials of the images' registry.
    pub pull_secrets: Vec<String>,
}

impl Default for ImageDefaults {
    fn default() -> Self {
        Self { image: DEFAULT_IMAGE.to_owned(), proxy: DEFAULT_PROXY_IMAGE.to_owned(), pull_secrets: vec![] }
    }
}

/// The identity of a cluster as the owner of its children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
    pub uid: &'a str,
    /// Labels and annotations of all children.
    pub inherited: &'a Metadata,
}

/// What access and status need of a cluster. It exists for every spec: an invalid one must not delay a revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Basics {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    /// Number of nodes that the cluster is to have.
    pub replicas: u32,
    /// Number of its Raft groups: the shards, meta and retained.
    pub groups: u32,
    pub paused: bool,
    pub builtin_alerts: bool,
    /// Value of the annotation that asks for a new peer authority.
    pub rotate_ca: Option<String>,
    /// Rules of anonymous clients. Absent if anonymous clients are not admitted, or if a rule cannot be enforced,
    /// because it is then unknown what the rules were meant to restrict.
    pub anonymous: Option<Vec<access::Rule>>,
    /// Connected clients that a change of access may cut without approval.
    pub max_cut_clients: u32,
    /// Labels and annotations of all children. None if one of them is not valid.
    pub inherited: Metadata,
    /// Absent if the brokers log as they do by default.
    pub logging: Option<logging::Settings>,
    pub bans: Vec<Ban>,
}

impl<'a> From<&'a Basics> for Owner<'a> {
    fn from(basics: &'a Basics) -> Self {
        let Basics { name, namespace, uid, inherited, .. } = basics;
        Self { name, namespace, uid, inherited }
    }
}

impl<'a> From<&'a ValidatedCluster> for Owner<'a> {
    fn from(cluster: &'a ValidatedCluster) -> Self {
        let ValidatedCluster { name, namespace, uid, inherited, .. } = cluster;
        Self { name, namespace, uid, inherited }
    }
}

/// Reads the part of a cluster that access and status need, whether or not the spec is valid. `former` is the number of
/// nodes that the cluster has had, 0 if it is new.
pub fn basics(cluster: &MqttCluster, former: u32) -> Basics {
    let meta = &cluster.metadata;
    Basics {
        name: meta.name.clone().unwrap_or_default(),
        namespace: meta.namespace.clone().unwrap_or_else(|| "default".into()),
        uid: meta.uid.clone().unwrap_or_default(),
        replicas: size::nodes(&cluster.spec, former),
        groups: u32::from(cluster.spec.shards) + 2,
        paused: cluster.spec.paused,
        builtin_alerts: cluster.spec.alerts.builtin,
        rotate_ca: meta.annotations.as_ref().and_then(|all| all.get(names::ANNOTATION_ROTATE_CA).cloned()),
        anonymous: anonymous(&cluster.spec, &mut Problems::default()),
        max_cut_clients: cluster.spec.acl.max_impact.clients,
        inherited: metadata::inherited(&cluster.spec, &mut Problems::default()),
        logging: log_settings(&cluster.spec.logging),
        bans: bans::validate(&cluster.spec, &mut Problems::default()),
    }
}

/// Returns what brokers are told to log, absent if that is the default: then their command line decides.
fn log_settings(logging: &Logging) -> Option<logging::Settings> {
    let level = match logging.level {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "debug",
        LogLevel::Trace => "trace",
    };
    // Libraries log their warnings only; openraft warns of what is normal while nodes restart, and rustls of what any stranger sends.
    let filter = format!("warn,openraft=error,rustls=error,covey={level}");
    (*logging != Logging::default()).then(|| logging::Settings { filter, json: logging.format == LogFormat::Json })
}

/// A cluster that can be built: every value parsed, every bound checked.
#[derive(Debug, Clone, PartialEq)]
pub struct ValidatedCluster {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    /// Number of pods. [`validate`] returns that of a new cluster; a pass sets it to that of its cluster.
    pub replicas: u32,
    pub shards: u16,
    pub image: String,
    /// Names of Secrets in the cluster's namespace.
    pub pull_secrets: Vec<String>,
    pub pull_policy: PullPolicy,
    pub listeners: Vec<config::Listener>,
    /// Secrets with the certificates of the listeners that have TLS.
    pub listener_secrets: Vec<ListenerSecrets>,
    pub service: Service,
    /// Absent if clients connect to the brokers.
    pub proxy: Option<ValidatedProxy>,
    pub mqtt: config::Mqtt,
    pub sessions: config::Sessions,
    pub fence: config::Fence,
    pub storage: ValidatedStorage,
    pub drain: config::Drain,
    pub rollout: ValidatedRollout,
    /// Rules of anonymous clients. Absent if anonymous clients are not admitted.
    pub anonymous: Option<Vec<access::Rule>>,
    /// Database of users that have no `MqttUser`.
    pub sql: Option<ValidatedSql>,
    /// Issuer of tokens.
    pub jwt: Option<ValidatedJwt>,
    /// HTTP service of users that have no `MqttUser`.
    pub http: Option<ValidatedHttp>,
    pub placement: ValidatedPlacement,
    pub network: ValidatedNetwork,
    pub pod_template: ValidatedPodTemplate,
    /// Whether the pods run as a fixed user. OpenShift chooses one for each namespace, and refuses others.
    pub has_fixed_user: bool,
    /// Labels and annotations of all children.
    pub inherited: Metadata,
    /// Absent if the brokers log as they do by default.
    pub logging: Option<logging::Settings>,
    pub bans: Vec<Ban>,
    /// Quantities by resource name, such as `cpu`.
    pub requests: BTreeMap<String, String>,
    pub limits: BTreeMap<String, String>,
}

/// Settings of the volume claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedStorage {
    /// Size in bytes, in Kubernetes notation.
    pub size: String,
    pub reserve: config::Storage,
    pub access_mode: AccessMode,
    pub class: Option<String>,
    pub deletion: DeletionPolicy,
    pub scale_down: ScaleDownPolicy,
    pub replace_lost: ReplaceLostVolume,
}

/// Every problem of a cluster's spec, one message each.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .problems.join("; "))]
pub struct Error {
    pub problems: Vec<String>,
}

/// Collects problems, so that all of them are reported at once.
#[derive(Default)]
struct Problems(Vec<String>);

impl Problems {
    fn expect(&mut self, holds: bool, sentence: &str) {
        if !holds {
            self.0.push(sentence.to_owned());
        }
    }

    /// Expects a number from 1 to `most`.
    fn range(&mut self, field: &str, number: u32, most: u32) {
        self.expect((1..=most).contains(&number), &format!("{field} must be between 1 and {most}"));
    }

    fn bytes(&mut self, field: &str, quantity: &Quantity) -> u64 {
        quantity.bytes().unwrap_or_else(|| {
            let text = quantity.as_str();
            self.0.push(format!("{field}: {text:?} must be a number of bytes such as 256Ki, 64Mi or 10Gi"));
            0
        })
    }

    fn time(&mut self, field: &str, time: &Time) -> Duration {
        time.duration().unwrap_or_else(|| {
            let text = time.as_str();
            self.0.push(format!("{field}: {text:?} must be a duration in whole seconds such as 90s, 10m or 1h30m"));
            Duration::ZERO
        })
    }
}

/// Checks and parses a cluster. `metadata.name` and `metadata.uid` are required; the namespace defaults to `default`,
/// and the images and their pull secrets to `defaults`.
///
/// # Errors
/// All problems of the spec at once.
pub fn validate(cluster: &MqttCluster, defaults: &ImageDefaults) -> Result<ValidatedCluster, Error> {
    let mut problems = Problems::default();
    let spec = &cluster.spec;
    let meta = &cluster.metadata;
    problems.expect(meta.name.is_some(), "metadata.name is missing");
    problems.expect(meta.uid.is_some(), "metadata.uid is missing: the API server sets it");
    check_size(spec, &mut problems);
    check_retained(spec, &mut problems);
    problems.range("acl.maxImpact.clients", spec.acl.max_impact.clients, 100_000_000);
    let (requests, limits) = resources::validate("resources", &spec.resources, &mut problems);
    let validated = ValidatedCluster {
        name: meta.name.clone().unwrap_or_default(),
        namespace: meta.namespace.clone().unwrap_or_else(|| "default".into()),
        uid: meta.uid.clone().unwrap_or_default(),
        replicas: size::nodes(spec, 0),
        shards: spec.shards,
        image: image(&spec.image, &defaults.image, &mut problems),
        pull_secrets: if spec.image.pull_secrets.is_empty() {
            defaults.pull_secrets.clone()
        } else {
            spec.image.pull_secrets.clone()
        },
        pull_policy: spec.image.pull_policy,
        listeners: listeners::validate(spec, &mut problems),
        listener_secrets: listeners::secrets(spec),
        service: service::validate(spec, &mut problems),
        proxy: proxy::validate(spec, &defaults.proxy, &mut problems),
        mqtt: mqtt(spec, &mut problems),
        sessions: sessions(spec, &mut problems),
        fence: fence(spec, &mut problems),
        storage: storage(spec, &mut problems),
        drain: rollout::drain(spec, &mut problems),
        rollout: rollout::validate(&spec.rollout, &mut problems),
        anonymous: anonymous(spec, &mut problems),
        sql: authentication::sql(spec, &mut problems),
        jwt: authentication::jwt(spec, &mut problems),
        http: authentication::http(spec, &mut problems),
        placement: placement::validate(&spec.placement, &mut problems),
        network: network::validate(spec, &mut problems),
        pod_template: pod_template::validate(&spec.pod_template, &mut problems),
        has_fixed_user: true,
        inherited: metadata::inherited(spec, &mut problems),
        logging: log_settings(&spec.logging),
        bans: bans::validate(spec, &mut problems),
        requests,
        limits,
    };
    let config = super::build::broker_config(&validated, config::Peers::default(), config::Paths::default());
    if let Err(error) = config.check() {
        problems.0.push(error.to_string());
    }
    if let Some(pod) = super::build::stateful_set(&validated).spec.and_then(|set| set.template.spec) {
        pod_template::check_merged(&pod, &mut problems);
    }
    if problems.0.is_empty() { Ok(validated) } else { Err(Error { problems: problems.0 }) }
}

fn check_size(spec: &MqttClusterSpec, problems: &mut Problems) {
    let replicas = spec.replicas;
    problems.expect(replicas >= 1, "replicas must be at least 1");
    problems.expect(replicas <= 99, "replicas must not exceed 99");
    problems.expect((1..=128).contains(&spec.shards), "shards must be between 1 and 128");
}

fn image(image: &Image, default: &str, problems: &mut Problems) -> String {
    let fits = |field: Option<&str>, holds: fn(&str) -> bool| field.is_none_or(holds);
    problems.expect(
        image.repository.is_some() || image.tag.is_none() && image.digest.is_none(),
        "image.tag and image.digest need image.repository",
    );
    problems.expect(
        fits(image.repository.as_deref(), format::is_repository),
        "image.repository must look like registry.example.org/team/covey, without tag and digest",
    );
    problems.expect(
        fits(image.tag.as_deref(), format::is_tag),
        "image.tag must consist of letters, digits, dots, dashes and underscores",
    );
    problems.expect(
        fits(image.digest.as_deref(), |digest| digest.is_empty() || format::is_digest(digest)),
        "image.digest must look like sha256:<hexadecimal digits>",
    );
    let Some(repository) = &image.repository else { return default.to_owned() };
    match image.digest.as_deref().filter(|digest| !digest.is_empty()) {
        Some(digest) => format!("{repository}@{digest}"),
        None => format!("{repository}:{}", image.tag.as_deref().unwrap_or(VERSION)),
    }
}

fn mqtt(spec: &MqttClusterSpec, problems: &mut Problems) -> config::Mqtt {
    let max_packet_size = problems.bytes("mqtt.maxPacketSize", &spec.mqtt.max_packet_size);
    let fits = (1024..=16 << 20).contains(&max_packet_size);
    problems.expect(fits, "mqtt.maxPacketSize must be between 1Ki and 16Mi");
    problems.range("mqtt.maxConnectionsPerNode", spec.mqtt.max_connections_per_node, 1_000_000);
    problems.range("mqtt.receiveMaximum", spec.mqtt.receive_maximum.into(), 65_535);
    if let Some(count) = spec.mqtt.max_inflight {
        problems.range("mqtt.maxInflight", count.into(), 128);
    }
    let is_topic = |text: &str| text.len() <= 1024 && !text.contains(['+', '#']) && access::check_filter(text).is_ok();
    problems.expect(
        spec.mqtt.response_information.as_deref().is_none_or(is_topic),
        "mqtt.responseInformation must be a topic without + and #, in which a placeholder is a whole level",
    );
    config::Mqtt {
        max_connections: spec.mqtt.max_connections_per_node,
        max_packet_size: u32::try_from(max_packet_size).unwrap_or(u32::MAX),
        receive_maximum: spec.mqtt.receive_maximum,
        max_inflight: spec.mqtt.max_inflight.and_then(NonZeroU16::new),
        topic_alias_maximum: spec.mqtt.topic_alias_maximum,
        subscription_identifiers: spec.mqtt.subscription_identifiers,
        max_retained_bytes: problems.bytes("mqtt.maxRetainedBytes", &spec.mqtt.max_retained_bytes),
        retained_rate_per_user: rates::retained(spec.mqtt.retained_rate_per_user, problems),
        // Connections may hold twice as much, and retained messages half of the memory.
        max_buffered_bytes: spec.resources.limits.memory.bytes().unwrap_or_default() / 8,
        max_keep_alive: spec.mqtt.max_keep_alive.as_ref().map_or(0, |time| max_keep_alive(time, problems)),
        grants_in_part: spec.acl.on_partial_deny == OnPartialDeny::Filter,
        rates: rates::validate("mqtt", &spec.mqtt.rates, problems),
        flapping: spec.mqtt.flapping.as_ref().map(|flapping| rates::flapping(flapping, problems)),
        response_information: spec.mqtt.response_information.clone(),
    }
}

fn max_keep_alive(time: &Time, problems: &mut Problems) -> u16 {
    let time = problems.time("mqtt.maxKeepAlive", time);
    let fits = (Duration::from_secs(10)..=Duration::from_hours(18)).contains(&time);
    problems.expect(fits, "mqtt.maxKeepAlive must be between 10s and 18h");
    u16::try_from(time.as_secs()).unwrap_or(u16::MAX)
}

fn sessions(spec: &MqttClusterSpec, problems: &mut Problems) -> config::Sessions {
    let expiry_max = problems.time("sessions.expiryMax", &spec.sessions.expiry_max);
    let sessions = config::Sessions {
        // The default follows a lower maximum, so that a manifest may set the maximum alone.
        expiry_when_unset: spec.sessions.expiry_when_unset.as_ref().map_or_else(
            || config::Sessions::default().expiry_when_unset.min(expiry_max),
            |time| problems.time("sessions.expiryWhenUnset", time),
        ),
        expiry_max,
        max_queued_messages: spec.sessions.max_queued_messages,
        max_queued_bytes: problems.bytes("sessions.maxQueuedBytes", &spec.sessions.max_queued_bytes),
        queue_full_policy: match spec.sessions.queue_full_policy {
            covey_crds::QueueFullPolicy::RejectNewest => config::QueueFullPolicy::RejectNewest,
        },
        max_subscriptions: spec.sessions.max_subscriptions,
        max_per_user: spec.sessions.max_per_user,
        max_queued_bytes_per_user: (spec.sessions.max_queued_bytes_per_user.as_ref())
            .map(|bytes| problems.bytes("sessions.maxQueuedBytesPerUser", bytes)),
    };
    problems.range("sessions.maxQueuedMessages", sessions.max_queued_messages, 10_000_000);
    problems.range("sessions.maxSubscriptions", sessions.max_subscriptions, 100_000);
    problems.range("sessions.maxPerUser", sessions.max_per_user, 10_000_000);
    problems.expect(sessions.max_queued_bytes >= 1024, "sessions.maxQueuedBytes must be at least 1Ki");
    problems.expect(
        sessions.max_queued_bytes_per_user.is_none_or(|bytes| bytes >= 1 << 20),
        "sessions.maxQueuedBytesPerUser must be at least 1Mi",
    );
    problems.expect(
        sessions.expiry_when_unset <= sessions.expiry_max,
        "sessions.expiryWhenUnset must not exceed sessions.expiryMax",
    );
    sessions
}

fn fence(spec: &MqttClusterSpec, problems: &mut Problems) -> config::Fence {
    let close_clients_after = problems.time("fence.closeClientsAfter", &spec.fence.close_clients_after);
    problems.expect(
        (Duration::from_secs(1)..=Duration::from_mins(10)).contains(&close_clients_after),
        "fence.closeClientsAfter must be between 1s and 10m",
    );
    let lease = problems.time("fence.lease", &spec.fence.lease);
    problems.expect(lease <= Duration::from_mins(1), "fence.lease must be between 3s and 60s");
    config::Fence { lease, close_clients_after }
}

fn storage(spec: &MqttClusterSpec, problems: &mut Problems) -> ValidatedStorage {
    let size = problems.bytes("storage.size", &spec.storage.size);
    problems.expect(size >= 64 << 20, "storage.size must be at least 64Mi");
    problems.expect(
        spec.storage.storage_class_name.as_deref().is_none_or(format::is_object_name),
        "storage.storageClassName must be the name of a StorageClass: lower case letters, digits, dashes and dots",
    );
    let reserve_percent = spec.storage.reserve.value();
    problems.expect(reserve_percent.is_some(), "storage.reserve must be a percentage from 0% to 50%");
    // At least 512 MiB, except on volumes smaller than 5 GiB, where the percentage alone applies.
    let reserve_min_bytes = if size < 5 << 30 { 0 } else { 512 << 20 };
    ValidatedStorage {
        size: spec.storage.size.as_str().to_owned(),
        reserve: config::Storage { reserve_percent: reserve_percent.unwrap_or(10), reserve_min_bytes },
        access_mode: spec.storage.access_mode,
        class: spec.storage.storage_class_name.clone(),
        deletion: spec.storage.deletion_policy,
        scale_down: spec.storage.scale_down_policy,
        replace_lost: spec.storage.replace_lost_volume,
    }
}

/// Returns the rules of anonymous clients, or `None` if they are not admitted or a rule cannot be enforced.
fn anonymous(spec: &MqttClusterSpec, problems: &mut Problems) -> Option<Vec<access::Rule>> {
    problems.expect(
        spec.acl.anonymous || spec.acl.anonymous_rules.is_empty(),
        "acl.anonymousRules need acl.anonymous: true",
    );
    let named = |topic: &String| topic.contains("{clientId}") || topic.contains("{username}");
    let rules: Result<Vec<_>, String> = if spec.acl.anonymous_rules.iter().flat_map(|rule| &rule.topics).any(named) {
        Err("cannot use {clientId} or {username}: an anonymous client could choose its own topics".into())
    } else {
        let rules: Result<Vec<_>, String> = spec.acl.anonymous_rules.iter().map(|rule| rule.to_access(false)).collect();
        rules.and_then(|rules| match access::SharedUser::from(access::User::anonymous(rules.clone())).bytes() {
            bytes if bytes > access::USER_BYTES => {
                Err(format!("they have {bytes} bytes as JSON, and at most {} are permitted", access::USER_BYTES))
            }
            _ => Ok(rules),
        })
    };
    let rules = rules.map_err(|problem| {
        problems
            .0
            .push(format!("acl.anonymousRules: {problem}; no anonymous client is admitted until this is corrected"));
    });
    rules.ok().filter(|_| spec.acl.anonymous)
}

/// Checks that `mqtt.maxRetainedBytes` fits into the memory of a broker.
fn check_retained(spec: &MqttClusterSpec, problems: &mut Problems) {
    let retained = spec.mqtt.max_retained_bytes.bytes().map(|bytes| bytes.saturating_mul(2));
    let fits = retained.zip(spec.resources.limits.memory.bytes()).is_none_or(|(retained, limit)| retained <= limit);
    problems.expect(
        fits,
        "mqtt.maxRetainedBytes must not exceed half of resources.limits.memory: every node keeps all retained \
         messages in memory",
    );
}

#[cfg(test)]
mod tests;
