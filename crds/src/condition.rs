//! Condition types and reasons. They are part of the API: scripts wait for them.

/// Every node is ready and runs what the spec asks for, except what is postponed.
pub const READY: &str = "Ready";
/// At least one node serves clients and the cluster can acknowledge messages.
pub const AVAILABLE: &str = "Available";
/// The cluster is being formed, or pods are being started or replaced.
pub const PROGRESSING: &str = "Progressing";
/// Fewer nodes serve than desired, or a problem needs manual intervention.
pub const DEGRADED: &str = "Degraded";
/// A majority of the nodes is in contact and every group has a leader.
pub const QUORUM_HEALTHY: &str = "QuorumHealthy";
/// Every node enforces the current access revision.
pub const ACL_SYNCED: &str = "AclSynced";
/// At least one built-in alert is firing.
pub const ALERTING: &str = "Alerting";
/// Pods run an earlier template, and their replacement is postponed.
pub const UPGRADE_PENDING: &str = "UpgradePending";
/// The cluster has another number of nodes than `spec.replicas`.
pub const SCALING_LIMITED: &str = "ScalingLimited";
/// Volumes are smaller than `spec.storage.size`.
pub const RESIZING: &str = "Resizing";
/// Every listener with TLS presents the certificate of its Secret. Absent without such listeners.
pub const TLS_READY: &str = "TlsReady";
/// Changes are not applied because `spec.paused` is set.
pub const PAUSED: &str = "Paused";

/// The types that the operator writes to an `MqttCluster`. It keeps conditions of other types as they are.
pub const OF_CLUSTER: [&str; 12] = [
    READY,
    AVAILABLE,
    PROGRESSING,
    DEGRADED,
    QUORUM_HEALTHY,
    ACL_SYNCED,
    ALERTING,
    UPGRADE_PENDING,
    SCALING_LIMITED,
    RESIZING,
    TLS_READY,
    PAUSED,
];
/// Every copy of a user's Secret is up to date. Absent without `publishSecret`.
pub const SECRET_PUBLISHED: &str = "SecretPublished";
/// The types that the pass over its cluster writes to an `MqttUser`.
pub const OF_USER: [&str; 1] = [READY];
/// The types that the operator writes to an `MqttAcl`.
pub const OF_ACL: [&str; 1] = [READY];

/// Reasons, for conditions and Events alike.
pub mod reason {
    /// Every node is ready.
    pub const ALL_NODES_READY: &str = "AllNodesReady";
    /// Some nodes are not ready. The message names each and why.
    pub const NODES_NOT_READY: &str = "NodesNotReady";
    /// The cluster is being formed.
    pub const FORMING: &str = "Forming";
    /// The cluster has been formed. Event only.
    pub const FORMED: &str = "Formed";
    /// The volumes already held a cluster, which was adopted. Event only.
    pub const ADOPTED: &str = "Adopted";
    /// Volumes of another cluster are mounted.
    pub const FOREIGN_DISK: &str = "ForeignDisk";
    /// Every node has an empty volume although the cluster was formed before.
    pub const DISKS_LOST: &str = "DisksLost";
    /// No majority of the nodes is in contact, or no node runs, or the volumes are not those of the cluster.
    pub const QUORUM_LOST: &str = "QuorumLost";
    /// The kubelet reports nodes as ready that do not answer the operator, so their state is not known.
    pub const OPERATOR_CANNOT_REACH_NODES: &str = "OperatorCannotReachNodes";
    /// A majority of the nodes is in contact and every group has a leader.
    pub const QUORUM: &str = "Quorum";
    /// No node knows the leader of some groups.
    pub const LEADERLESS_GROUPS: &str = "LeaderlessGroups";
    /// The spec of the cluster or the user cannot be applied. The message says why.
    pub const INVALID: &str = "Invalid";
    /// A child could not be applied, or the peer authority cannot be used.
    pub const APPLY_FAILED: &str = "ApplyFailed";
    /// An object that does not belong to the cluster has the name of a child.
    pub const NAME_TAKEN: &str = "NameTaken";
    /// At least one node serves clients and every group has a leader.
    pub const SERVING: &str = "Serving";
    /// No node is ready, the quorum is not healthy, or the Service leads to HAProxy and no pod of it is ready.
    pub const NOT_SERVING: &str = "NotServing";
    /// No node is being started or replaced.
    pub const SETTLED: &str = "Settled";
    /// Pods are being replaced, or the next replacement has to wait.
    pub const ROLLING: &str = "Rolling";
    /// The first pod of a rollout was evicted. Event only.
    pub const ROLLOUT_STARTED: &str = "RolloutStarted";
    /// A pod was replaced and is ready. Event only.
    pub const POD_REPLACED: &str = "PodReplaced";
    /// Every node is ready and no pod is left to replace now. The message has what it cost clients. Event only.
    pub const ROLLOUT_FINISHED: &str = "RolloutFinished";
    /// The cluster is being made smaller: sessions move, and nodes leave.
    pub const SCALING: &str = "Scaling";
    /// The cluster has as many nodes as `spec.replicas` asks for.
    pub const WANTED_SIZE: &str = "WantedSize";
    /// `spec.replicas` is even: the cluster has one node more.
    pub const EVEN_REPLICAS: &str = "EvenReplicas";
    /// `spec.replicas` is below 3, and the cluster has had 3 nodes: it keeps 3.
    pub const TOO_FEW_REPLICAS: &str = "TooFewReplicas";
    /// Pods are starting or restarting.
    pub const STARTING: &str = "Starting";
    /// A pod of the new template does not start. The rollout stops and keeps the other pods.
    pub const NEW_TEMPLATE_FAILS: &str = "NewTemplateFails";
    /// The template is new, and `rollout.policy` is Manual. The message has the command that approves it.
    pub const APPROVAL_NEEDED: &str = "ApprovalNeeded";
    /// It is none of the times in `rollout.windows`. The message has the next one.
    pub const OUTSIDE_WINDOWS: &str = "OutsideWindows";
    /// As many other clusters as the operator permits replace pods now. The message names them.
    pub const OTHER_CLUSTERS_ROLL: &str = "OtherClustersRoll";
    /// The cluster grows from one node, and its only voter is replaced when the new nodes have joined.
    pub const NEW_NODES_MISSING: &str = "NewNodesMissing";
    /// No replacement of a pod is postponed.
    pub const NOTHING_POSTPONED: &str = "NothingPostponed";
    /// The image of a broker cannot be pulled.
    pub const IMAGE_PULL_FAILED: &str = "ImagePullFailed";
    /// The container of a broker cannot be created or started.
    pub const CONTAINER_START_FAILED: &str = "ContainerStartFailed";
    /// A broker exits after each start.
    pub const CRASH_LOOP: &str = "CrashLoop";
    /// A broker does not know a field of its configuration, because its version is older than the operator's.
    pub const VERSION_TOO_OLD: &str = "VersionTooOld";
    /// The scheduler finds no machine for a pod.
    pub const UNSCHEDULABLE: &str = "Unschedulable";
    /// The StatefulSet controller cannot create a pod.
    pub const POD_NOT_CREATED: &str = "PodNotCreated";
    /// The volume of a node was lost together with its machine.
    pub const VOLUME_LOST: &str = "VolumeLost";
    /// The volume of a node holds an older copy of its data.
    pub const DISK_ROLLED_BACK: &str = "DiskRolledBack";
    /// The log or the state store on the volume of a node is damaged.
    pub const DISK_DAMAGED: &str = "DiskDamaged";
    /// Every volume has the size of the spec.
    pub const SIZE_REACHED: &str = "SizeReached";
    /// Volumes are being enlarged. The message says what that waits for.
    pub const VOLUMES_GROW: &str = "VolumesGrow";
    /// The API server refuses to enlarge a volume claim. The message says what to do.
    pub const EXPANSION_REFUSED: &str = "ExpansionRefused";
    /// No problem needs manual intervention.
    pub const HEALTHY: &str = "Healthy";
    /// Every node enforces the current access revision.
    pub const ALL_NODES_ENFORCE: &str = "AllNodesEnforce";
    /// Some nodes do not enforce the current access revision yet.
    pub const NODES_BEHIND: &str = "NodesBehind";
    /// A change removes many users or takes rights from many connected clients. It waits for approval; the message of
    /// `AclSynced` has the command.
    pub const ACL_CHANGE_HELD: &str = "AclChangeHeld";
    /// A node refused an access revision. The message has its reason.
    pub const REVISION_REFUSED: &str = "RevisionRefused";
    /// Every listener with TLS presents the certificate of its Secret.
    pub const CERTIFICATES_LOADED: &str = "CertificatesLoaded";
    /// The certificate of a listener cannot be used. The message says why, and what clients get.
    pub const CERTIFICATE_UNUSABLE: &str = "CertificateUnusable";
    /// No built-in alert is firing.
    pub const NO_ALERTS: &str = "NoAlerts";
    /// Built-in alerts are firing. The message names them.
    pub const ALERTS_FIRING: &str = "AlertsFiring";
    /// The operator does not evaluate alerts.
    pub const ALERTS_OFF: &str = "AlertsOff";
    /// `spec.paused` is true.
    pub const PAUSED: &str = "Paused";
    /// `spec.paused` is false.
    pub const NOT_PAUSED: &str = "NotPaused";

    /// Every node enforces the user, or the rules of the `MqttAcl`.
    pub const SYNCED: &str = "Synced";
    /// Some nodes do not enforce the user or the rules yet.
    pub const NODES_NOT_SYNCED: &str = "NodesNotSynced";
    /// An older `MqttUser` has the same user name.
    pub const CONFLICT: &str = "Conflict";
    /// The rules of all users of the cluster do not fit in the document.
    pub const TOO_MANY_RULES: &str = "TooManyRules";
    /// The Secret or its key does not exist, or the Secret lacks the user label.
    pub const SECRET_MISSING: &str = "SecretMissing";
    /// The Secret holds a password that clients are unlikely to send, such as one that ends in a line break.
    pub const INVALID_PASSWORD: &str = "InvalidPassword";
    /// The keys that verify tokens of ServiceAccounts cannot be read from the API server.
    pub const KEYS_UNAVAILABLE: &str = "KeysUnavailable";
    /// The `MqttAcl` selects no user.
    pub const NO_SUBJECTS: &str = "NoSubjects";
    /// Rules have `{clientId}`, and a selected user has no client id pattern.
    pub const CLIENT_ID_PATTERN_MISSING: &str = "ClientIdPatternMissing";
    /// The user is in another namespace than its cluster, which does not admit it.
    pub const NOT_ADMITTED: &str = "NotAdmitted";
    /// Every target namespace has a copy of the user's Secret.
    pub const COPIED: &str = "Copied";
    /// A target namespace has no copy of the user's Secret. The message says why.
    pub const NOT_COPIED: &str = "NotCopied";
    /// The cluster of the user does not exist.
    pub const CLUSTER_NOT_FOUND: &str = "ClusterNotFound";
}
