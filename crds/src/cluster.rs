//! `MqttCluster`: a clustered MQTT broker. A field is added only together with its implementation.

#![expect(clippy::duplicated_attributes, reason = "every printer column has a name, a type and a path")]

use covey_contract::config;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::authentication::UserSources;
use crate::ban::Ban;
use crate::format::OBJECT;
use crate::listener::Listener;
use crate::logging::Logging;
use crate::metadata::{Metadata, PodTemplate};
use crate::network::NetworkPolicy;
use crate::placement::Placement;
use crate::pod::{Image, Resources};
use crate::proxy::Proxy;
use crate::rates::{self, Flapping, Rates};
use crate::rollout::Rollout;
use crate::rule::AclRule;
use crate::service::Service;
use crate::status::MqttClusterStatus;
use crate::value::{Percent, Quantity, TIME, Time, at_least, between, compare, fits};

/// Desired state of the cluster.
#[derive(CustomResource, Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "covey.io",
    version = "v1alpha1",
    kind = "MqttCluster",
    plural = "mqttclusters",
    singular = "mqttcluster",
    shortname = "mqc",
    category = "covey",
    namespaced,
    status = "MqttClusterStatus",
    derive = "PartialEq",
    doc = "A clustered MQTT broker that keeps every message it acknowledges. All fields have defaults; decide on replicas and storage.size.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.ready"),
    printcolumn(name = "Quorum", type_ = "string", json_path = ".status.quorum.state"),
    printcolumn(name = "Conns", type_ = "integer", json_path = ".status.totals.connections"),
    printcolumn(name = "Sessions", type_ = "integer", json_path = ".status.totals.sessions"),
    printcolumn(name = "AclRev", type_ = "string", json_path = ".status.acl.revision"),
    printcolumn(
        name = "Rollout",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Progressing\")].reason"
    ),
    printcolumn(name = "Alerts", type_ = "integer", json_path = ".status.alertsFiring"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version.current"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": fits("self.mqtt.maxRetainedBytes", 2, "self.resources.limits.memory"),
     "message": "mqtt.maxRetainedBytes must not exceed half of resources.limits.memory: every node keeps all retained messages in memory"},
    {"rule": "self.networkPolicy.enabled || !has(self.networkPolicy.monitoringFrom) && self.listeners.all(listener, !has(listener.from))",
     "message": "listeners[].from and networkPolicy.monitoringFrom need networkPolicy.enabled: true"},
    {"rule": "!has(self.service.ports) || self.service.ports.all(port, self.listeners.exists(listener, listener.name == port.name))",
     "message": "service.ports[].name must be the name of a listener"},
    {"rule": "!has(self.service.ports) || self.service.ports.all(a, !has(a.port) || self.listeners.all(listener, listener.port != a.port || listener.name == a.name || self.service.ports.exists(b, b.name == listener.name && has(b.port))))",
     "message": "every listener needs a port of the Service of its own"},
    {"rule": "!has(self.proxy) || self.networkPolicy.enabled",
     "message": "proxy needs networkPolicy.enabled: true: others that reach the brokers' ports for HAProxy could name any address as theirs"},
    {"rule": "!has(self.proxy) || self.listeners.all(a, a.port <= 55535 && a.name != 'proxy-metrics' && self.listeners.all(b, b.port != a.port + 10000))",
     "message": "with proxy, brokers also listen on the port of each listener plus 10000, which must be free and at most 65535, and no listener can be called proxy-metrics"},
    {"rule": "!has(self.proxy) || !has(self.proxy.terminateTls) || self.proxy.terminateTls.all(name, self.listeners.exists(a, a.name == name && has(a.tls) && a.tls.clientAuth == 'None' && (!has(a.tls.additionalSecretNames) || size(a.tls.additionalSecretNames) == 0)))",
     "message": "proxy.terminateTls must name listeners with tls, with one certificate, and without tls.clientAuth: brokers would not see the certificates of clients"},
    {"rule": "!has(self.proxy) || !has(self.proxy.terminateTls) || self.listeners.all(a, !(a.name in self.proxy.terminateTls) || a.port <= 45535 && self.listeners.all(b, b.port != a.port + 20000))",
     "message": "with proxy.terminateTls, brokers listen on the port of the listener plus 20000, which must be free and at most 65535"},
    {"rule": "!has(self.proxy) || !has(self.proxy.stickyByClientId) || self.proxy.stickyByClientId.all(name, self.listeners.exists(a, a.name == name && (a.protocol == 'mqtt' || a.protocol == 'mqtts' && has(self.proxy.terminateTls) && name in self.proxy.terminateTls)))",
     "message": "proxy.stickyByClientId must name listeners with the protocol mqtt, or with mqtts that are in proxy.terminateTls"},
])))]
pub struct MqttClusterSpec {
    /// Number of nodes, 1 to 99; default 3. An even number gives one node more, unless allowEvenReplicas is true; 2 always gives 3. A cluster that has had 3 nodes keeps at least 3. Condition ScalingLimited says so. When the cluster shrinks, the nodes with the highest ordinals leave one at a time, after their sessions have moved.
    #[schemars(range(min = 1, max = 99))]
    pub replicas: u32,
    /// Permits 4, 6, ... nodes. The last one adds capacity but no fault tolerance. Default false.
    pub allow_even_replicas: bool,
    /// Image of the brokers. Default: the operator's own image. A change replaces the pods one at a time.
    #[schemars(extend("x-kubernetes-validations" = json!([
        {"rule": "has(self.repository) || !has(self.tag) && !has(self.digest)", "message": "image.tag and image.digest need image.repository"}
    ])))]
    pub image: Image,
    /// Stops formation, rollouts and changes of child objects. Brokers, access changes, disruption budget, alerts and status go on. Default false.
    pub paused: bool,
    /// Ports for MQTT clients, 1 to 8, with unique names and numbers. A change rolls the pods, except of `from`.
    #[schemars(length(min = 1, max = 8), extend(
        "x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"],
        "x-kubernetes-validations" = json!([
            {"rule": "self.all(a, self.exists_one(b, b.port == a.port))", "message": "every listener needs a unique port"}
        ])
    ))]
    pub listeners: Vec<Listener>,
    /// The Service that clients connect to. It has the name of the MqttCluster. A change does not restart pods.
    pub service: Service,
    /// HAProxy between clients and brokers, with defaults for all fields: `proxy: {}`. The Service leads to it. Absent: clients connect to the brokers. Adding or removing it rolls the pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
    /// Limits of MQTT connections and messages. A change rolls the pods.
    pub mqtt: Mqtt,
    /// Limits of sessions and their queues. A change rolls the pods; a session gets it when its client next connects.
    pub sessions: Sessions,
    /// Number of shards (Raft groups) of durable sessions, 1 to 128; default 8. Cannot change. Use fewer with few CPU cores.
    #[schemars(range(min = 1, max = 128), extend("x-kubernetes-validations" = json!([
        {"rule": "self == oldSelf", "message": "shards cannot change after creation: create another cluster"}
    ])))]
    pub shards: u16,
    /// When a node that has lost contact with the majority stops serving clients. A change of closeClientsAfter rolls the pods.
    pub fence: Fence,
    /// The volume of each node.
    pub storage: Storage,
    /// When and how pods are stopped and replaced.
    pub rollout: Rollout,
    /// Anonymous clients, users of other namespaces, and subscriptions that the rules allow only in part.
    pub acl: Acl,
    /// Clients that may not connect, at most 100. Those that are connected are disconnected. A change does not restart pods; they take it over within about a minute.
    #[schemars(length(max = 100))]
    pub bans: Vec<Ban>,
    /// Where brokers look up users that have no MqttUser. A change rolls the pods.
    pub authentication: UserSources,
    /// Alerts that the operator evaluates from the nodes' metrics.
    pub alerts: Alerts,
    /// CPU and memory of each broker container. A change rolls the pods.
    pub resources: Resources,
    /// Where the pods are scheduled. A change rolls the pods.
    pub placement: Placement,
    /// From where the ports of the pods can be reached. A change does not restart pods.
    pub network_policy: NetworkPolicy,
    /// What the brokers log. A change does not restart pods; they take it over within about a minute.
    pub logging: Logging,
    /// Additions to the pods: sidecars, volumes, environment, labels. The result must fulfil the Pod Security Standard restricted. A change rolls the pods.
    pub pod_template: PodTemplate,
    /// Labels and annotations of all objects that the operator creates for the cluster, except the pods, which have podTemplate.metadata. A change does not restart pods.
    pub inherited_metadata: Metadata,
}

impl Default for MqttClusterSpec {
    fn default() -> Self {
        Self {
            replicas: 3,
            allow_even_replicas: false,
            image: Image::default(),
            paused: false,
            listeners: vec![Listener::default()],
            service: Service::default(),
            proxy: None,
            mqtt: Mqtt::default(),
            sessions: Sessions::default(),
            shards: 8,
            fence: Fence::default(),
            storage: Storage::default(),
            rollout: Rollout::default(),
            acl: Acl::default(),
            bans: vec![],
            authentication: UserSources::default(),
            alerts: Alerts::default(),
            resources: Resources::default(),
            placement: Placement::default(),
            network_policy: NetworkPolicy::default(),
            logging: Logging::default(),
            pod_template: PodTemplate::default(),
            inherited_metadata: Metadata::default(),
        }
    }
}

/// Limits of MQTT connections and messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": at_least("self.maxPacketSize", "1Ki"), "message": "mqtt.maxPacketSize must be between 1Ki and 16Mi"},
    {"rule": compare("self.maxPacketSize", "<=", "'16Mi'"),
     "message": "mqtt.maxPacketSize must be between 1Ki and 16Mi"},
    {"rule": format!("!has(self.maxKeepAlive) || {}", between("self.maxKeepAlive", "10s", "18h")),
     "message": "mqtt.maxKeepAlive must be between 10s and 18h"}
])))]
pub struct Mqtt {
    /// Client connections that one node accepts, 1 to 1000000; default 20000. Further ones are refused with 0x97.
    #[schemars(range(min = 1, max = 1_000_000))]
    pub max_connections_per_node: u32,
    /// Largest MQTT packet in bytes, 1Ki to 16Mi; default 256Ki. A larger one is refused with 0x95.
    pub max_packet_size: Quantity,
    /// QoS 1 and 2 publishes that a client may have unacknowledged (Receive Maximum), 1 to 65535; default 64.
    #[schemars(range(min = 1, max = 65535))]
    pub receive_maximum: u16,
    /// QoS 1 and 2 messages that a broker sends to one client before it waits for an acknowledgement, 1 to 128. A lower Receive Maximum of an MQTT 5 client takes precedence. Default: up to 128 for its session, and further ones for its shared subscriptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 128))]
    pub max_inflight: Option<u16>,
    /// Topic aliases that a client may use, 0 to 65535; default 32; 0 disables them.
    #[schemars(range(min = 0, max = 65535))]
    pub topic_alias_maximum: u16,
    /// Whether MQTT 5 clients may use subscription identifiers; default true. With false, CONNACK says so, and a client that uses one is disconnected with 0xA1. Set false for clients that fail on a message with several identifiers, such as Node-RED.
    pub subscription_identifiers: bool,
    /// Bytes of retained messages in the cluster; default 256Mi, at most half of resources.limits.memory. Every node holds all in memory. Further ones are refused with 0x97.
    pub max_retained_bytes: Quantity,
    /// Retained messages per second that one broker reads for the subscriptions of one user, 1 to 1000000. Each filter of a SUBSCRIBE counts as at least one, and each KiB as one more. Anonymous clients are one user. Further retained messages arrive later. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub retained_rate_per_user: Option<u32>,
    /// Longest keep alive of MQTT 5 clients, 10s to 18h; the broker tells it to those that want a longer one or none. Default: clients decide.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_keep_alive: Option<Time>,
    /// How fast clients may connect and publish. Long or frequent SUBSCRIBEs and other packets count too, as one message for each 32 bytes. A short SUBSCRIBE, the pings of a keep alive and awaited acknowledgements are free. Default: as fast as they can.
    #[schemars(extend("x-kubernetes-validations" = rates::validations()))]
    pub rates: Rates,
    /// Bans clients that connect again and again; {} takes the defaults. Absent: no such bans.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flapping: Option<Flapping>,
    /// Topic prefix for responses that MQTT 5 clients get in CONNACK if they ask for Response Information, such as replies/{clientId}. {username} and {clientId} stand for one level. It allows nothing: users need a rule for it. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 256))]
    pub response_information: Option<String>,
}

impl Default for Mqtt {
    fn default() -> Self {
        let broker = config::Mqtt::default();
        Self {
            max_connections_per_node: broker.max_connections,
            max_packet_size: Quantity::new("256Ki"),
            receive_maximum: broker.receive_maximum,
            max_inflight: None,
            topic_alias_maximum: broker.topic_alias_maximum,
            subscription_identifiers: broker.subscription_identifiers,
            max_retained_bytes: Quantity::new("256Mi"),
            retained_rate_per_user: None,
            max_keep_alive: None,
            rates: Rates::default(),
            flapping: None,
            response_information: None,
        }
    }
}

/// Limits of sessions and their queues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": format!("!has(self.expiryWhenUnset) || !self.expiryWhenUnset.matches('{TIME}') || !self.expiryMax.matches('{TIME}') || duration(self.expiryWhenUnset) <= duration(self.expiryMax)"),
     "message": "sessions.expiryWhenUnset must not exceed sessions.expiryMax: lower it, or leave it out to get 2h or expiryMax, whichever is less"},
    {"rule": at_least("self.maxQueuedBytes", "1Ki"), "message": "sessions.maxQueuedBytes must be at least 1Ki: a session could queue nothing"},
    {"rule": at_least("self.maxQueuedBytesPerUser", "1Mi"), "message": "sessions.maxQueuedBytesPerUser must be at least 1Mi: leave it out for no quota"},
])))]
pub struct Sessions {
    /// Expiry of a session whose MQTT 5 client sets Clean Start 0 and no Session Expiry Interval. Default: 2h, or expiryMax if that is less. 0s ends the session with its connection, as MQTT 5 specifies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_when_unset: Option<Time>,
    /// Upper bound of every session's expiry, and the expiry of MQTT 3.1.1 sessions with Clean Session 0. Default 168h.
    pub expiry_max: Time,
    /// Messages queued for one session, 1 to 10000000; default 100000.
    #[schemars(range(min = 1, max = 10_000_000))]
    pub max_queued_messages: u32,
    /// Bytes queued for one session; default 64Mi.
    pub max_queued_bytes: Quantity,
    /// What happens to a message for a full queue. RejectNewest, the only value, keeps the queue and rejects the message.
    pub queue_full_policy: QueueFullPolicy,
    /// Subscriptions of one session, 1 to 100000; default 10000. A further one, or one beyond 1 MiB of filters, is refused with 0x97.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_subscriptions: u32,
    /// Durable sessions of one user, connected or not, 1 to 10000000; default 100000. Each shard admits an equal part, so the first refusal comes somewhat earlier. A further session is refused with 0x97.
    #[schemars(range(min = 1, max = 10_000_000))]
    pub max_per_user: u32,
    /// Bytes queued for all durable sessions and shared subscriptions of one user, at least 1Mi. Each shard admits an equal part, and a single queue gets at most seven eighths of one part. At the quota the queues of that user count as full. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_queued_bytes_per_user: Option<Quantity>,
}

impl Default for Sessions {
    fn default() -> Self {
        let broker = config::Sessions::default();
        Self {
            expiry_when_unset: None,
            expiry_max: broker.expiry_max.into(),
            max_queued_messages: broker.max_queued_messages,
            max_queued_bytes: Quantity::new("64Mi"),
            queue_full_policy: QueueFullPolicy::RejectNewest,
            max_subscriptions: broker.max_subscriptions,
            max_per_user: broker.max_per_user,
            max_queued_bytes_per_user: None,
        }
    }
}

/// What happens to a message for a full queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum QueueFullPolicy {
    #[default]
    RejectNewest,
}

/// When a node that has lost contact with the majority stops serving clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": between("self.lease", "3s", "60s"),
     "message": "fence.lease must be between 3s and 60s: a shorter lease would fence healthy nodes at every election"},
    {"rule": between("self.closeClientsAfter", "1s", "10m"),
     "message": "fence.closeClientsAfter must be between 1s and 10m: with less, every short outage closes all clients; with more, wills and takeovers are delayed"},
])))]
pub struct Fence {
    /// Time that a node may serve clients after its last contact with the majority, 3s to 60s; default 3s. Cannot change once the cluster is formed.
    pub lease: Time,
    /// Time from the end of the lease until the node closes its client connections, 1s to 10m; default 5s.
    pub close_clients_after: Time,
}

impl Default for Fence {
    fn default() -> Self {
        let broker = config::Fence::default();
        Self { lease: broker.lease.into(), close_clients_after: broker.close_clients_after.into() }
    }
}

/// The volume of each node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": at_least("self.size", "64Mi"), "message": "storage.size must be at least 64Mi"},
])))]
pub struct Storage {
    /// Size of each node's volume in bytes, at least 64Mi; default 10Gi. It can grow if the StorageClass allows volume expansion, and never shrinks. Condition Resizing says how far that is.
    pub size: Quantity,
    /// Part of the volume to keep free, 0% to 50%; default 10%, at most 10Gi, and at least 512Mi of volumes from 5Gi on. While less is free, the broker refuses messages that it would have to store. A change rolls the pods.
    pub reserve: Percent,
    /// Access mode of the volume claims; default ReadWriteOnce. ReadWriteOncePod needs a CSI driver. Cannot change once the cluster is formed.
    pub access_mode: AccessMode,
    /// StorageClass of the volume claims. Default: the default class of the Kubernetes cluster. Cannot change once the cluster is formed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{OBJECT}')"),
         "message": "storage.storageClassName must be the name of a StorageClass: lower case letters, digits, dashes and dots"}
    ])))]
    pub storage_class_name: Option<String>,
    /// Whether the volume claims are kept (Retain, the default) or deleted (Delete) when the MqttCluster is deleted.
    pub deletion_policy: DeletionPolicy,
    /// Whether the volume claim of a node that has left, because replicas was lowered, is kept (Retain, the default) or deleted (Delete). Its sessions have moved to other nodes before. A node that comes back on a kept volume empties it first.
    pub scale_down_policy: ScaleDownPolicy,
    /// Replacement policy for a damaged volume, a volume that was restored from an older copy, or a local volume whose machine is gone. Manual, the default: condition Degraded has the commands. Auto: the operator deletes the claim and the pod once all other nodes are ready and have all data, and the node joins with an empty volume.
    pub replace_lost_volume: ReplaceLostVolume,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: Quantity::new("10Gi"),
            reserve: Percent::new("10%"),
            access_mode: AccessMode::ReadWriteOnce,
            storage_class_name: None,
            deletion_policy: DeletionPolicy::Retain,
            scale_down_policy: ScaleDownPolicy::Retain,
            replace_lost_volume: ReplaceLostVolume::Manual,
        }
    }
}

/// Access mode of a volume claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AccessMode {
    #[default]
    ReadWriteOnce,
    ReadWriteOncePod,
}

impl AccessMode {
    /// The name of the mode in a PersistentVolumeClaim.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ReadWriteOnce => "ReadWriteOnce",
            Self::ReadWriteOncePod => "ReadWriteOncePod",
        }
    }
}

/// What happens to the volume claims when the cluster is deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DeletionPolicy {
    #[default]
    Retain,
    Delete,
}

/// What happens to the volume claim of a node that has left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ScaleDownPolicy {
    #[default]
    Retain,
    Delete,
}

/// Replacement policy for a damaged, outdated or lost volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ReplaceLostVolume {
    #[default]
    Manual,
    Auto,
}

/// What happens to a subscription whose filter the access rules allow only in part.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OnPartialDeny {
    #[default]
    Refuse,
    Filter,
}

/// Anonymous clients, subscriptions that the rules allow only in part, and changes that need approval.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "self.anonymous || size(self.anonymousRules) == 0", "message": "anonymousRules need anonymous: true"},
    {"rule": "!self.anonymousRules.exists(r, r.topics.exists(t, t.contains('{clientId}') || t.contains('{username}')))",
     "message": "anonymousRules cannot use {clientId} or {username}: an anonymous client could choose its own topics"},
])))]
pub struct Acl {
    /// Accepts clients without user name and password, limited to what anonymousRules allow. Default false. A change rolls the pods.
    pub anonymous: bool,
    /// Access rules of anonymous clients, at most 32. A change does not restart pods.
    #[schemars(length(max = 32))]
    pub anonymous_rules: Vec<AclRule>,
    /// Refuse: a subscription is refused unless the rules allow every topic that its filter matches. Filter: it is granted if they allow one, and the others are not delivered. Default Refuse. A change rolls the pods.
    pub on_partial_deny: OnPartialDeny,
    /// Selects other namespaces whose MqttUsers are admitted. These write their own rules, and only the denies of this namespace's MqttAcls limit them. Absent: none. Empty ({}): all. Needs an operator that watches all namespaces. A change does not restart pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "crate::network::label_selector")]
    pub namespace_selector: Option<serde_json::Map<String, serde_json::Value>>,
    /// How much a change of MqttUsers and MqttAcls may take away without approval. A change does not restart pods.
    pub max_impact: MaxImpact,
}

/// How much a change of access may take away without approval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct MaxImpact {
    /// Connected clients whose users may be deleted, or lose a right, at once, 1 to 100000000; default 50. With more, these users stay as they are, and condition AclSynced has the reason AclChangeHeld and the command that approves the change.
    #[schemars(range(min = 1, max = 100_000_000))]
    pub clients: u32,
}

impl Default for MaxImpact {
    fn default() -> Self {
        Self { clients: 50 }
    }
}

/// Alerts that the operator evaluates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Alerts {
    /// Evaluates the built-in alerts and reports them in condition Alerting, Events and status.alerts. Default true; false if Prometheus alone evaluates alerts.
    pub builtin: bool,
}

impl Default for Alerts {
    fn default() -> Self {
        Self { builtin: true }
    }
}
