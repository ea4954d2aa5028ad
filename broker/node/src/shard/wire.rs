//! Frames of the stream `Shard`, between a node and the leader of a shard.

use std::collections::BTreeSet;

use bytes::Bytes;
use covey_codec::QoS;
use covey_core::shard::{Enqueue, Operation, Outcome, Publication, Qos0Receivers, SessionId, ShareId};
use covey_types::{InboxSeq, NodeEpoch, NodeId, OwnerEpoch, ShardId};
use serde::{Deserialize, Serialize};

/// From a node to the leader of a shard. A client sends everything without an outcome again to every new leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ToShard {
    /// First frame of a link: the node and its epoch. Only earlier versions name `sessions` here, as well as in
    /// [`Open`](Self::Open). Answered with [`FromShard::Attached`] as soon as the leader serves.
    Attach { shard: ShardId, node: NodeId, epoch: NodeEpoch, sessions: Vec<HeldSession> },
    /// A connection of the node holds this session: start its deliveries. Sent when the session is claimed and after
    /// every `Attached`; a repetition continues the deliveries.
    Open(HeldSession),
    /// Commits an operation. Answered with [`FromShard::Answer`] under the same `id`; what a repetition does is part
    /// of each [`Operation`].
    Call { id: u64, operation: Operation },
    /// Commits an [`Operation::Enqueue`]. Answered with [`FromShard::Enqueued`] under its number, which also
    /// deduplicates it.
    Enqueue(Enqueue),
    /// A QoS 0 message, sent once and not logged. Matched against the applied state. `expiry` is in seconds;
    /// `publisher` is a client id, for No Local. The body of a retained message ends with its retained index. Not answered.
    Qos0 {
        topic: Box<str>,
        #[serde(with = "covey_types::zero_is_none")]
        publisher: Option<Box<str>>,
        retain: bool,
        receivers: Qos0Receivers,
        expiry: Option<u32>,
        body: Bytes,
    },
    /// The client acknowledged these deliveries, or they need no acknowledgement: inbox sequence numbers. Sent once
    /// and committed later; if that is lost, the next leader delivers them again and the node repeats the
    /// acknowledgement. Not answered.
    Acknowledge { client: Box<str>, owner: OwnerEpoch, sequences: Vec<InboxSeq> },
    /// A connection of the node takes messages of a share. Sent after the `Join` or when a durable session is resumed, and
    /// after every `Attached`; a repetition changes the window.
    OpenMember(HeldMember),
    /// The connection takes no more messages of the share; those that it has not acknowledged go to other members. Sent
    /// once: a later leader does not know the member.
    CloseMember { share: Box<str>, client: Box<str>, owner: OwnerEpoch },
    /// An [`Enqueue`](Self::Enqueue) that is sent for the first time: the leader also hands the message to those that have
    /// subscribed at QoS 0. Below format level 3 that takes a frame [`Qos0`](Self::Qos0).
    Publish(Enqueue),
    /// The node holds none of the deliveries before this [`FromShard::Flush`] any more. Sent once, over the link that brought it.
    Flushed(Flush),
    /// With `true` the node reports that it is short of memory, and the leader pauses receivers earlier. Sent at each change; a new
    /// link is not throttled.
    Throttle(bool),
    /// The connection ends, and has sent its client no PUBLISH above QoS 0 from this sequence number on. Sent once and not
    /// answered. Without it, all that the leader has delivered counts as sent.
    Unsent { client: Box<str>, owner: OwnerEpoch, first: InboxSeq },
}

impl ToShard {
    /// Returns the frame of a message that is not logged. `body` is that of the message.
    pub(crate) fn qos0(message: &Publication, body: Bytes, receivers: Qos0Receivers) -> Self {
        Self::Qos0 {
            topic: message.topic.clone(),
            publisher: message.publisher.clone(),
            retain: message.retain,
            receivers,
            expiry: message.expiry,
            body,
        }
    }
}

/// A session of a shard that a connection of the node holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HeldSession {
    /// Client id.
    pub client: Box<str>,
    /// Owner epoch from the claim.
    pub owner: OwnerEpoch,
    /// Most deliveries that may be unacknowledged: the client's Receive Maximum.
    pub window: u16,
}

/// A connection of the node that takes messages of a share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldMember {
    /// Text of the shared subscription, `$share/<name>/<filter>`.
    pub share: Box<str>,
    /// Client id.
    pub client: Box<str>,
    /// Owner epoch of the connection, in the shard of the client id.
    pub owner: OwnerEpoch,
    /// Most messages of the share that it may have unacknowledged.
    pub window: u16,
    /// Number of the share from which `unacknowledged` are; `None` if it got no message yet.
    pub number: Option<ShareId>,
    /// Messages that it has and did not acknowledge, which a new leader must not give to another member.
    pub unacknowledged: BTreeSet<InboxSeq>,
}

/// From the leader of a shard to a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum FromShard {
    /// The leader serves: the node may send operations. Answer to [`ToShard::Attach`].
    Attached,
    /// The operation of the call `id` is committed and has this outcome; that of a SUBSCRIBE is sent when its routes
    /// are confirmed.
    Answer { id: u64, outcome: Outcome },
    /// The message with that number is committed and has this outcome. [`Outcome::Gap`] asks for a new link, on which
    /// the node resends in order.
    Enqueued { number: u64, outcome: Outcome },
    /// Messages for a session, in the order of its inbox. A new leader repeats those that are not committed as
    /// acknowledged.
    Deliver { client: Box<str>, owner: OwnerEpoch, items: Vec<Item> },
    /// A QoS 0 message for a session, sent once. `expiry` is in seconds.
    Qos0 { client: Box<str>, owner: OwnerEpoch, retain: bool, identifiers: Vec<u32>, expiry: Option<u32>, body: Bytes },
    /// The owner does not hold the session any more: its connection is to be closed.
    Lost { client: Box<str>, owner: OwnerEpoch },
    /// Messages of a share for one of its members.
    DeliverShared(SharedDelivery),
    /// Asks for [`ToShard::Flushed`] when the connection has written the earlier deliveries to its socket. One that ends first
    /// gets no answer.
    Flush(Flush),
    /// Stands for a [`Qos0`](Self::Qos0) for each of its receivers, so that the body crosses the network once.
    Qos0ToMany(Qos0ToMany),
}

impl FromShard {
    /// Operations of the node wait for the log. It is the answer to no call, so each version takes it as a heartbeat.
    pub(crate) const STILL_WAITING: Self = Self::Answer { id: 0, outcome: Outcome::Done };

    /// Returns the number of its deliveries at QoS 0.
    pub(crate) fn qos0_deliveries(&self) -> usize {
        match self {
            Self::Qos0 { .. } => 1,
            Self::Qos0ToMany(message) => message.receivers.len(),
            _ => 0,
        }
    }
}

/// A QoS 0 message for several sessions of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Qos0ToMany {
    /// Their connections.
    pub receivers: Vec<Qos0Receiver>,
    /// Remaining message expiry in seconds; `None` for none.
    pub expiry: Option<u32>,
    /// An encoded MQTT 5 PUBLISH.
    pub body: Bytes,
}

/// A connection that gets a [`Qos0ToMany`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Qos0Receiver {
    /// Client id.
    pub client: Box<str>,
    /// Owner epoch of the connection.
    pub owner: OwnerEpoch,
    /// Retain flag of its delivery.
    pub retain: bool,
    /// Subscription identifiers.
    pub identifiers: Vec<u32>,
}

impl Qos0ToMany {
    /// Returns the frames that it stands for. They share its body.
    pub(crate) fn into_frames(self) -> impl Iterator<Item = FromShard> {
        let Self { receivers, expiry, body } = self;
        receivers.into_iter().map(move |Qos0Receiver { client, owner, retain, identifiers }| FromShard::Qos0 {
            client,
            owner,
            retain,
            identifiers,
            expiry,
            body: body.clone(),
        })
    }
}

/// A receiver whose deliveries are paused until its node has passed on the earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Flush {
    /// Number of the session or of the share.
    pub inbox: SessionId,
    /// Client id.
    pub client: Box<str>,
    /// Owner epoch of its connection.
    pub owner: OwnerEpoch,
}

/// Messages of a share for one of its members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SharedDelivery {
    /// Text of the shared subscription.
    pub share: Box<str>,
    /// Number of the share, for the acknowledgement: a later share with the same text has another one.
    pub number: ShareId,
    /// Client id of the member.
    pub client: Box<str>,
    /// Owner epoch of its connection.
    pub owner: OwnerEpoch,
    /// The messages, none of QoS 2.
    pub items: Vec<Item>,
}

/// A message of an inbox on its way to the session's holder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Item {
    /// Sequence number in the inbox; the packet id follows from it.
    pub sequence: InboxSeq,
    /// QoS of the delivery; 0 only for a retained message.
    pub qos: QoS,
    /// DUP: an earlier connection may have received it.
    pub dup: bool,
    /// Retain flag of the delivery.
    pub retain: bool,
    /// Subscription identifiers.
    pub identifiers: Vec<u32>,
    /// Remaining message expiry in seconds; `None` for none. With 0 and no DUP, the node drops the message unless it has sent it.
    pub expiry: Option<u32>,
    /// An encoded MQTT 5 PUBLISH; `None` if PUBREC is committed and PUBREL is to be sent.
    pub body: Option<Bytes>,
}

/// Deliveries of a session that are to be removed from its inbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Acknowledgement {
    /// Client id.
    pub(crate) client: Box<str>,
    /// Owner epoch of the session's holder.
    pub(crate) owner: OwnerEpoch,
    /// Sequence numbers in the inbox.
    pub(crate) sequences: Vec<InboxSeq>,
}

impl From<Acknowledgement> for ToShard {
    fn from(Acknowledgement { client, owner, sequences }: Acknowledgement) -> Self {
        Self::Acknowledge { client, owner, sequences }
    }
}
