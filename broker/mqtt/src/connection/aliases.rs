//! Topic aliases (MQTT 5, 3.3.2.3.4): those that the client has set on its connection, and those that the broker has set
//! towards the client.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use covey_codec::{MqttStr, Packet, ReasonCode};

use super::close::{Closed, Ending};

/// Topic names by alias, for one direction of one connection ([MQTT-3.3.2-7]).
#[derive(Debug, Default)]
pub(super) struct Aliases {
    /// Topic name of alias `i + 1` at index `i`; `None` if the alias is not set.
    topics: Vec<Option<MqttStr>>,
    /// Bytes of the topic names.
    bytes: usize,
}

impl Aliases {
    /// Returns the bytes of memory that the aliases take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + size_of_val(self.topics.as_slice())
    }

    /// Returns the bytes of the topic that a packet leaves out because it has an alias for it.
    pub(super) fn omitted_bytes(&self, packet: &Packet) -> usize {
        let Packet::Publish(publish) = packet else { return 0 };
        let alias = publish.properties.topic_alias.filter(|_| publish.topic.is_empty());
        let known = alias.and_then(|alias| self.topics.get(usize::from(alias).checked_sub(1)?)?.as_ref());
        known.map_or(0, MqttStr::len)
    }

    /// Returns the topic of a PUBLISH with an alias. One that also has a topic sets the alias. `maximum` is the Topic Alias Maximum of
    /// CONNACK.
    ///
    /// # Errors
    /// Fails if the alias is 0, exceeds the maximum, or is used without having been set.
    pub(super) fn resolve(&mut self, topic: MqttStr, alias: u16, maximum: u16) -> Result<MqttStr, Ending> {
        let invalid =
            || Ending::told(Closed::ProtocolError, ReasonCode::TopicAliasInvalid, "topic alias is out of range");
        if alias > maximum {
            return Err(invalid());
        }
        let index = usize::from(alias).checked_sub(1).ok_or_else(invalid)?;
        if topic.is_empty() {
            let known = self.topics.get(index).and_then(Option::as_ref);
            return known.cloned().ok_or_else(|| Ending::protocol_error("topic alias is not set"));
        }
        if self.topics.len() <= index {
            self.topics.resize(index + 1, None);
        }
        if let Some(slot) = self.topics.get_mut(index) {
            self.bytes += topic.len();
            self.bytes -= slot.replace(topic.detached()).map_or(0, |former| former.len());
        }
        Ok(topic)
    }
}

/// Most aliases that the broker sets towards a client.
const SENT_MAX: u16 = 32;
/// Lengths in bytes of the topics that get an alias. In place of a shorter one it could make a packet too large for the client.
const TOPIC_LENGTHS: RangeInclusive<usize> = 4..=1024;
/// Most bytes of all those topics. They are not charged: other clients choose them, and could have this one closed.
const SENT_BYTES: usize = 2 << 10;

/// Aliases that the broker has set towards a client. The first topics of a connection get them.
#[derive(Debug)]
pub(super) struct SentAliases {
    topics: HashMap<MqttStr, u16>,
    /// Bytes of the topics.
    bytes: usize,
    /// Topic Alias Maximum of CONNECT, at most [`SENT_MAX`].
    maximum: u16,
}

/// The alias of a topic towards a client.
#[derive(Debug, Clone, Copy)]
pub(super) enum Alias {
    /// It replaces the topic.
    Known(u16),
    /// It is sent with the topic. The sender then calls [`SentAliases::set`].
    New(u16),
}

impl SentAliases {
    /// Creates an empty mapping for a client that accepts aliases from 1 to `maximum`; `None` if it accepts none, or if the broker's own
    /// maximum switches aliases off.
    pub(super) fn new(maximum: Option<u16>, own_maximum: u16) -> Option<Box<Self>> {
        let maximum = maximum.filter(|maximum| *maximum > 0 && own_maximum > 0)?.min(SENT_MAX);
        Some(Box::new(Self { topics: HashMap::new(), bytes: 0, maximum }))
    }

    /// Returns the alias of a topic; `None` if it has none and gets none.
    pub(super) fn of(&self, topic: &MqttStr) -> Option<Alias> {
        if let Some(alias) = self.topics.get(topic.as_str()) {
            return Some(Alias::Known(*alias));
        }
        let next = u16::try_from(self.topics.len() + 1).unwrap_or(u16::MAX);
        let has_room = next <= self.maximum && self.bytes + topic.len() <= SENT_BYTES;
        (has_room && TOPIC_LENGTHS.contains(&topic.len())).then_some(Alias::New(next))
    }

    /// Notes that the client has received a new alias.
    pub(super) fn set(&mut self, topic: &MqttStr, alias: u16) {
        self.bytes += topic.len();
        self.topics.insert(topic.detached(), alias);
    }
}
