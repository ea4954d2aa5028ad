//! The custom resources of `covey.io/v1alpha1`, and the CustomResourceDefinitions generated from them.
//!
//! The operator and `covey local` read these types; the chart installs `crds/yaml/`. Invariant: every rule that the API
//! server can check is in the schema, with a message, and every default is in the schema too, so that
//! `kubectl get -o yaml` shows the values in force.

mod acl;
mod authentication;
mod ban;
mod cluster;
mod definition;
pub mod format;
mod listener;
mod logging;
mod metadata;
mod network;
mod placement;
mod pod;
mod proxy;
mod rates;
mod review;
mod rollout;
mod rule;
mod service;
mod status;
mod user;
mod value;

pub use acl::{MqttAcl, MqttAclSpec, MqttAclStatus, Subjects};
pub use authentication::{Http, HttpDialect, Jwt, Sql, SqlDriver, UserSources};
pub use ban::Ban;
pub use cluster::{
    AccessMode, Acl, Alerts, DeletionPolicy, Fence, MaxImpact, Mqtt, MqttCluster, MqttClusterSpec, OnPartialDeny,
    QueueFullPolicy, ReplaceLostVolume, ScaleDownPolicy, Sessions, Storage,
};
pub use definition::{Error, all, file_name, to_yaml};
pub use listener::{ClientAuth, Credentials, Listener, ListenerTls, Protocol, ProxyProtocol, WebSocket};
pub use logging::{LogFormat, LogLevel, Logging};
pub use metadata::{Metadata, PodTemplate};
pub use network::NetworkPolicy;
pub use placement::{Placement, Spread, TaintEffect, Toleration, TolerationOperator};
pub use pod::{Image, PullPolicy, ResourceLimits, ResourceList, Resources};
pub use proxy::{Proxy, ProxyKind};
pub use rates::{Flapping, Quotas, Rates};
pub use review::{MqttAccessReview, MqttAccessReviewSpec, MqttAccessReviewStatus, ReviewedCluster};
pub use rollout::{Day, Drain, Rollout, RolloutPolicy, Window};
pub use rule::{AclRule, Action, OnDenial};
pub use service::{ExternalTrafficPolicy, IpFamily, IpFamilyPolicy, PerBroker, Service, ServicePort, ServiceType};
pub use status::{
    AccessStatus, AlertStatus, CertificatesStatus, Formation, FormationMember, ListenerStatus, MqttClusterStatus,
    NodeStatus, PresentedCertificate, Quorum, RolloutStatus, Totals, Version, WorkloadStatus,
};
pub use user::{
    Authentication, Binding, ClusterRef, Mechanism, MqttUser, MqttUserSpec, MqttUserStatus, Password, PreviousPassword,
    PublishSecret, SecretRef, ServiceAccountRef, UserClusterRef, X509,
};
pub use value::{Cpu, Percent, Quantity, Time};

/// Condition types and reasons.
pub mod condition;
