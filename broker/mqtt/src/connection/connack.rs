//! The successful CONNACK (MQTT 5, 3.2): what the server grants and accepts.

use std::time::Duration;

use covey_codec::packet::{ConnAck, Connect};
use covey_codec::{MqttStr, ProtocolVersion, ReasonCode};
use covey_contract::access::fills_placeholder;

use super::Limits;

/// Name of the User Property with the number of messages that the full queue of a session did not take.
const MISSED_MESSAGES: &str = "missed-messages";

/// Returns the successful CONNACK of a new session and the effective keep alive in seconds; 0 is off.
pub(super) fn connack(
    connect: &Connect,
    assigned: Option<&MqttStr>,
    expiry: Duration,
    limits: &Limits,
) -> (ConnAck, u16) {
    let mut connack = ConnAck::new(false, ReasonCode::Success);
    if connect.protocol_version == ProtocolVersion::V311 {
        return (connack, connect.keep_alive);
    }
    let asked = connect.properties.session_expiry_interval;
    let granted = u32::try_from(expiry.as_secs()).unwrap_or(u32::MAX);
    let lowered = limits.keep_alive_max.filter(|max| connect.keep_alive == 0 || connect.keep_alive > *max);
    let properties = &mut connack.properties;
    properties.session_expiry_interval = (asked != Some(granted)).then_some(granted);
    properties.receive_maximum = Some(limits.receive_maximum);
    properties.maximum_packet_size = Some(limits.max_packet_size);
    properties.topic_alias_maximum = Some(limits.topic_alias_maximum);
    properties.assigned_client_identifier = assigned.cloned();
    properties.authentication_method.clone_from(&connect.properties.authentication_method);
    properties.server_keep_alive = lowered;
    properties.wildcard_subscription_available = Some(true);
    properties.subscription_identifiers_available = Some(limits.subscription_identifiers);
    properties.shared_subscription_available = Some(true);
    (connack, lowered.unwrap_or(connect.keep_alive))
}

/// Returns the User Property that tells a client how many messages its session has missed, if it has missed any.
pub(super) fn missed_messages(count: u64) -> Option<(MqttStr, MqttStr)> {
    if count == 0 {
        return None;
    }
    MqttStr::try_from(MISSED_MESSAGES).ok().zip(MqttStr::try_from(count.to_string()).ok())
}

/// Returns the Response Information, if the client asks for it ([MQTT-3.1.2-28]) and its names can be levels of a topic.
pub(super) fn response_information(
    connect: &Connect,
    username: &str,
    client_id: &str,
    limits: &Limits,
) -> Option<MqttStr> {
    let is_requested = connect.properties.request_response_information == Some(true);
    let template = limits.response_information.as_ref().filter(|_| is_requested)?;
    let is_level = |name: &&str| !name.is_empty() && fills_placeholder(name);
    let levels = template.split('/').map(|level| match level {
        "{username}" => Some(username).filter(is_level),
        "{clientId}" => Some(client_id).filter(is_level),
        _ => Some(level),
    });
    let information = MqttStr::try_from(levels.collect::<Option<Vec<_>>>()?.join("/")).ok();
    // The broker would refuse it as a response topic.
    information.filter(|information| !information.has_disallowed_code_point())
}
