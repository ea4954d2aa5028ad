//! `MqttAccessReview`: a question to the brokers of a cluster about what a client may do.

#![expect(clippy::duplicated_attributes, reason = "every printer column has a name, a type and a path")]

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rule::{AclRule, Action};

/// The question.
#[derive(CustomResource, Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "covey.io",
    version = "v1alpha1",
    kind = "MqttAccessReview",
    plural = "mqttaccessreviews",
    singular = "mqttaccessreview",
    shortname = "mqr",
    category = "covey",
    namespaced,
    status = "MqttAccessReviewStatus",
    derive = "PartialEq",
    doc = "Asks the brokers whether a client may publish or subscribe, by which rule, and which connected clients other rules would affect. It changes nothing, and the operator deletes it after five minutes.",
    printcolumn(name = "Username", type_ = "string", json_path = ".spec.username"),
    printcolumn(name = "Allowed", type_ = "boolean", json_path = ".status.allowed"),
    printcolumn(name = "Affected", type_ = "integer", json_path = ".status.affectedClients"),
    printcolumn(name = "Explanation", type_ = "string", json_path = ".status.explanation")
)]
#[serde(rename_all = "camelCase")]
pub struct MqttAccessReviewSpec {
    /// The MqttCluster to ask, in the same namespace.
    pub cluster_ref: ReviewedCluster,
    /// User name that the client sends: that of an MqttUser, or of a user in the database. Empty: a client without one.
    #[schemars(length(max = 256))]
    pub username: String,
    /// Client id that the client sends. Needed if the user has a clientIdPattern, or rules that depend on it.
    #[serde(default)]
    #[schemars(length(max = 1024))]
    pub client_id: String,
    /// IP address of the client, for bans and rows of the database that name addresses.
    #[serde(default)]
    #[schemars(length(max = 45))]
    pub address: String,
    /// What the client asks for.
    pub action: Action,
    /// Topic name to publish to, or topic filter to subscribe to.
    #[schemars(length(min = 1, max = 1024))]
    pub topic: String,
    /// QoS of the publish or the subscription, 0 to 2; default 0.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2))]
    pub qos: u8,
    /// Whether the publish has the RETAIN flag. Default false.
    #[serde(default)]
    pub retain: bool,
    /// At most 32 rules to try in place of the user's own. Those of MqttAcls stay. Absent: the rules in force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub proposed_rules: Option<Vec<AclRule>>,
}

/// An MqttCluster in the same namespace. Other namespaces must not learn its users and rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReviewedCluster {
    /// Name of the MqttCluster.
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[-a-z0-9]+$"))]
    pub name: String,
}

/// The answer. It is given once for each generation of the spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct MqttAccessReviewStatus {
    /// Generation of the spec that was answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Whether every broker that answered allows it. Absent if none answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed: Option<bool>,
    /// The rule that decides, and the brokers that did not answer; or why there is no answer.
    pub explanation: String,
    /// Connected clients of the user with a subscription that proposedRules do not allow in full. Absent without proposedRules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affected_clients: Option<u32>,
    /// Their client ids, at most 20 from each broker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub affected_client_ids: Vec<String>,
}
