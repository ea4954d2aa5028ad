//! Checks the texts of a message that its subscribers will get.
//!
//! Some clients treat a control character or a noncharacter as malformed. Such a message would end each connection of a subscriber, and
//! stay at the head of its queue (MQTT 5, 5.4.9). So the broker refuses it at the publisher: docs/adr/0101-disallowed-code-points.md.

use covey_codec::MqttStr;
use covey_codec::packet::{Publish, Will};

/// Checks the texts of a PUBLISH.
///
/// # Errors
/// Returns the explanation for the log.
pub(super) fn check_publish(Publish { topic, properties, .. }: &Publish) -> Result<(), &'static str> {
    check(topic, [&properties.response_topic, &properties.content_type], &properties.user_properties)
}

/// Checks the texts of a will.
///
/// # Errors
/// Returns the explanation for the log.
pub(super) fn check_will(Will { topic, properties, .. }: &Will) -> Result<(), &'static str> {
    check(topic, [&properties.response_topic, &properties.content_type], &properties.user_properties)
}

fn check(topic: &MqttStr, others: [&Option<MqttStr>; 2], users: &[(MqttStr, MqttStr)]) -> Result<(), &'static str> {
    if topic.has_disallowed_code_point() {
        return Err("topic has a control character or a noncharacter (1.5.4)");
    }
    let mut texts = others.into_iter().flatten().chain(users.iter().flat_map(|(name, value)| [name, value]));
    if texts.any(MqttStr::has_disallowed_code_point) {
        return Err("response topic, content type or user property has a control character or a noncharacter (1.5.4)");
    }
    Ok(())
}
