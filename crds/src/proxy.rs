//! `spec.proxy`: HAProxy between clients and brokers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::format::IMAGE;
use crate::pod::Resources;

/// HAProxy between clients and brokers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Proxy {
    /// Deployment (the default), or DaemonSet for a pod on each machine that spec.placement permits. A change replaces all pods of HAProxy at once.
    pub kind: ProxyKind,
    /// Number of pods of a Deployment, 1 to 32; default 2.
    #[schemars(range(min = 1, max = 32))]
    pub replicas: u32,
    /// Image of HAProxy 2.6 or later with tag or digest, such as registry.example.org/haproxy:3.2. Default: the chart's proxyImage.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{IMAGE}')"),
         "message": "proxy.image must look like registry.example.org/haproxy:3.2, with tag or digest"}
    ])))]
    pub image: Option<String>,
    /// CPU and memory of each pod. Each 32Ki of the memory limit permit one connection, each 96Ki with terminateTls.
    pub resources: Resources,
    /// Names of listeners whose TLS ends at HAProxy. From there to the brokers their traffic is not encrypted. They cannot have tls.clientAuth. Default: TLS passes through. A change rolls the pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(min = 1, max = 15)), extend("x-kubernetes-list-type" = "set"))]
    pub terminate_tls: Vec<String>,
    /// Names of listeners on which a client id always gets the same broker while that is ready. Their protocol is mqtt, or mqtts with terminateTls. Default: the broker with the fewest connections. A change disconnects nobody.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(min = 1, max = 15)), extend("x-kubernetes-list-type" = "set"))]
    pub sticky_by_client_id: Vec<String>,
}

/// What runs the pods of HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ProxyKind {
    Deployment,
    DaemonSet,
}

impl Default for Proxy {
    fn default() -> Self {
        Self {
            kind: ProxyKind::Deployment,
            replicas: 2,
            image: None,
            resources: Resources::default(),
            terminate_tls: vec![],
            sticky_by_client_id: vec![],
        }
    }
}
