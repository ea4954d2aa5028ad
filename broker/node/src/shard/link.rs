//! A link between a node and the leader of a shard: its two ends, and what the leader receives over it.

use std::sync::Arc;

use covey_mqtt::budget::Charge;
use futures::stream::BoxStream;
use tokio::sync::mpsc;

use super::wire::{FromShard, ToShard};
use crate::channel::tell;

/// Number of a link, unique within the leader's process.
pub(crate) type LinkId = u64;

/// Input of a leader.
#[derive(Debug)]
pub(crate) enum Inbound {
    /// A link was opened; `replies` goes to the node and is dropped if this node does not lead.
    Opened { link: LinkId, replies: mpsc::UnboundedSender<FromShard> },
    /// A frame arrived on a link, in the order in which it was sent. The charge lasts until the leader has handled it.
    Frame { link: LinkId, frame: ToShard, charge: Option<Charge> },
    /// A link has ended, by either side.
    Closed { link: LinkId },
}

/// An open link at the node that opened it. Dropping it closes it.
pub(crate) struct Link {
    /// To the leader.
    pub(crate) to: LinkSender,
    /// From the leader; ends when the leader or the connection is gone.
    pub(crate) from: BoxStream<'static, FromShard>,
}

/// Sends frames to a leader; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) enum LinkSender {
    /// The leader is on this node.
    Local(Arc<LeaderEnd>),
    /// The frames go into a stream to another node, each with the charge that ends when the stream takes it.
    ///
    /// The channel has no bound of its own. Messages and frames about members count in the windows of the shard's client, and
    /// other frames follow from the requests of connections, which have bounds in bytes.
    Remote(mpsc::UnboundedSender<(ToShard, Option<Charge>)>),
}

impl LinkSender {
    /// Returns `false` if the link is closed.
    pub(crate) fn send(&self, frame: ToShard) -> bool {
        self.send_charged(frame, None)
    }

    /// Like [`send`](Self::send). The charge lasts while the frame waits for the leader here, or for the stream to another node.
    pub(crate) fn send_charged(&self, frame: ToShard, charge: Option<Charge>) -> bool {
        match self {
            Self::Local(end) => end.send(frame, charge),
            Self::Remote(stream) => stream.send((frame, charge)).is_ok(),
        }
    }
}

/// A link at the node of the leader. The leader is told that the link is closed when this is dropped.
#[derive(Debug)]
pub(crate) struct LeaderEnd {
    link: LinkId,
    leader: mpsc::UnboundedSender<Inbound>,
}

impl LeaderEnd {
    /// Opens the link at the leader; `None` if its task has ended.
    pub(crate) fn open(
        link: LinkId,
        leader: mpsc::UnboundedSender<Inbound>,
        replies: mpsc::UnboundedSender<FromShard>,
    ) -> Option<Self> {
        leader.send(Inbound::Opened { link, replies }).ok()?;
        Some(Self { link, leader })
    }

    /// Passes a frame of the node to the leader. Returns `false` if the leader's task has ended.
    pub(crate) fn send(&self, frame: ToShard, charge: Option<Charge>) -> bool {
        self.leader.send(Inbound::Frame { link: self.link, frame, charge }).is_ok()
    }
}

impl Drop for LeaderEnd {
    fn drop(&mut self) {
        tell(&self.leader, Inbound::Closed { link: self.link });
    }
}
