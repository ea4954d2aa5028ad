//! The limits and options that a client sets in its CONNECT (MQTT 5, 3.1.2.11).

use covey_codec::ProtocolVersion;
use covey_codec::packet::Connect;

use super::Limits;

/// Limits and options of a client, lowered to the limits of the broker.
#[derive(Debug, Clone, Copy)]
pub(super) struct Accepts {
    /// Deliveries above QoS 0 that may be unacknowledged: the Receive Maximum, or [`Limits::max_inflight`] if that is less.
    pub(super) receive_maximum: u16,
    /// Topic Alias Maximum.
    pub(super) topic_alias_maximum: Option<u16>,
    pub(super) feature: Option<Feature>,
}

/// An optional feature that a CONNECT enables. Each protocol version has one, so a connection never has both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Feature {
    /// Reason strings in acknowledgements, by the Request Problem Information of MQTT 5 ([MQTT-3.1.2-29]).
    Reasons,
    /// The subscriptions of a [bridge](Connect::is_bridge), in MQTT 3.1.1.
    Bridge,
}

impl Accepts {
    pub(super) fn of(connect: &Connect, limits: &Limits) -> Self {
        let properties = &connect.properties;
        Self {
            receive_maximum: properties.receive_maximum.unwrap_or(u16::MAX).min(limits.max_inflight),
            topic_alias_maximum: properties.topic_alias_maximum,
            feature: match connect.protocol_version {
                ProtocolVersion::V5 => {
                    (properties.request_problem_information != Some(false)).then_some(Feature::Reasons)
                }
                ProtocolVersion::V311 => connect.is_bridge.then_some(Feature::Bridge),
            },
        }
    }
}
