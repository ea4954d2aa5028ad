//! Log entries of the retained group, their encoding, and the outcomes of their writes.

use bytes::Bytes;
use covey_codec::QoS;
use covey_types::{NodeEpoch, NodeId};
use serde::{Deserialize, Serialize};

use super::FencingToken;
use crate::rows::{self, UnreadableEntry};
use crate::shard::Once;

/// Format level from which the retained group applies [`Refusal::Final`].
pub const FINAL_RETAINED_REFUSALS: u32 = 10;

/// One log entry.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// Group time in milliseconds. The proposing node adds the time since it applied the last entry to that entry's
    /// time; the machine never lets it go back.
    pub time: u64,
    /// Most bytes of retained messages, by the configuration of the proposing node. `None` in entries of earlier versions.
    /// Encoded as an addition.
    #[serde(skip)]
    pub limit: Option<u64>,
    /// The cluster was recovered from one disk. Its shards may have lost entries and then use keys and numbers again, so those of
    /// earlier writes are forgotten. Encoded as an addition.
    #[serde(skip)]
    pub recovered: bool,
    /// The removal of expired messages is also bounded by the bytes of their topics. Earlier versions cannot read such an entry.
    /// Encoded as an addition.
    #[serde(skip)]
    pub bounds_expiry: bool,
    /// Exactly-once keys and fences that have not changed after this log index are forgotten, a bounded part with each such entry. `None`
    /// below format level 21. Encoded as an addition.
    #[serde(skip)]
    pub forget_through: Option<u64>,
    /// Writes, in the order of their numbers.
    pub writes: Vec<Write>,
}

/// A field that the first format of [`Entry`] lacks. Additions follow the entry until its bytes end; versions from before
/// them do not read that far.
#[derive(Debug, Serialize, Deserialize)]
enum Addition {
    /// [`Entry::limit`].
    Limit(u64),
    /// [`Write::once`] of the write at this position.
    Once(usize, Once),
    /// [`Entry::recovered`].
    Recovered,
    /// [`Entry::bounds_expiry`].
    BoundsExpiry,
    /// The write at this position has [`Refusal::Final`].
    FinalRefusal(usize),
    /// [`Write::token`] of the write at this position.
    Token(usize, FencingToken),
    /// [`Entry::forget_through`].
    ForgetThrough(u64),
}

/// A PUBLISH with the retain flag.
///
/// Sent by the node that received it, before the message is routed. Deduplicated by `number` within the node's epoch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Write {
    /// Node that sends the write.
    pub node: NodeId,
    /// Epoch of that node.
    pub epoch: NodeEpoch,
    /// Sequence number, counted from 1 per node epoch.
    pub number: u64,
    /// Topic name.
    pub topic: Box<str>,
    /// QoS of the PUBLISH.
    pub qos: QoS,
    /// Message expiry in seconds; `None` for none.
    pub expiry: Option<u32>,
    /// The payload is empty: the retained message of the topic is deleted ([MQTT-3.3.1-6]).
    pub empty: bool,
    /// Identity of a will or a QoS 2 publish, which may be written again by another node or under another number. Encoded
    /// as an addition.
    #[serde(skip)]
    pub once: Option<Once>,
    /// Effect of [`Outcome::Full`] on later writes with the same [`once`](Self::once). Encoded as an addition.
    #[serde(skip)]
    pub refusal: Refusal,
    /// `None` for a will, and below format level 14. Encoded as an addition.
    #[serde(skip)]
    pub token: Option<FencingToken>,
    /// The message as an encoded MQTT 5 PUBLISH, and the client id of its publisher behind it; opaque here.
    pub body: Bytes,
}

/// Decides if a message with an exactly-once key may be stored after a copy of it did not fit (docs/adr/0046-refusals-at-limits.md).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Refusal {
    /// Each copy is judged by the room at its time.
    #[default]
    Temporary,
    /// Its publisher is told of a refusal, so all such copies get the outcome of the first one.
    Final,
}

/// Result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The message was stored or deleted. Also the answer to a repetition of such a write, if its topic has no message now.
    Stored,
    /// The message does not fit into the bytes that are allowed for retained messages, or a copy with [`Refusal::Final`] did not. No message changed.
    Full,
    /// A newer epoch of the node is known. Nothing changed.
    Stale,
    /// The number is not the next one. Nothing changed.
    Gap {
        /// The next number.
        expected: u64,
    },
    /// The same write, or one with the same exactly-once key and number, was stored before. Nothing changed.
    Repeated {
        /// Log index of that write; 0 if its publisher has released it since, and then it may also have been refused. For a write
        /// without a key that was replaced, an index just below that of the present message.
        index: u64,
    },
    /// A later connection of the publisher has written to the topic. No message changed.
    Fenced,
}

impl Entry {
    /// Encodes the entry for the log.
    pub fn encode(&self) -> Bytes {
        let mut bytes = rows::encode(self);
        if let Some(limit) = self.limit {
            bytes.extend(rows::encode(&Addition::Limit(limit)));
        }
        for (position, write) in self.writes.iter().enumerate() {
            if let Some(once) = &write.once {
                bytes.extend(rows::encode(&Addition::Once(position, once.clone())));
            }
            if write.refusal == Refusal::Final {
                bytes.extend(rows::encode(&Addition::FinalRefusal(position)));
            }
            if let Some(token) = write.token {
                bytes.extend(rows::encode(&Addition::Token(position, token)));
            }
        }
        if self.recovered {
            bytes.extend(rows::encode(&Addition::Recovered));
        }
        if self.bounds_expiry {
            bytes.extend(rows::encode(&Addition::BoundsExpiry));
        }
        if let Some(index) = self.forget_through {
            bytes.extend(rows::encode(&Addition::ForgetThrough(index)));
        }
        bytes.into()
    }

    /// Decodes a log entry.
    ///
    /// # Errors
    /// Returns [`UnreadableEntry`] if the bytes were not written by this version or an earlier one.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadableEntry> {
        let unreadable = UnreadableEntry { group: "retained" };
        let (mut entry, mut rest) = postcard::take_from_bytes::<Self>(bytes).map_err(|_| unreadable)?;
        while !rest.is_empty() {
            let addition;
            (addition, rest) = postcard::take_from_bytes(rest).map_err(|_| unreadable)?;
            match addition {
                Addition::Recovered => entry.recovered = true,
                Addition::BoundsExpiry => entry.bounds_expiry = true,
                Addition::ForgetThrough(index) => entry.forget_through = Some(index),
                Addition::Limit(limit) => entry.limit = Some(limit),
                Addition::Once(position, once) => entry.writes.get_mut(position).ok_or(unreadable)?.once = Some(once),
                Addition::Token(position, token) => {
                    entry.writes.get_mut(position).ok_or(unreadable)?.token = Some(token);
                }
                Addition::FinalRefusal(position) => {
                    entry.writes.get_mut(position).ok_or(unreadable)?.refusal = Refusal::Final;
                }
            }
        }
        Ok(entry)
    }
}
