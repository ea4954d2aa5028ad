//! Routing of a PUBLISH: matched, checked against the lease, sent to shards, peers and local sessions, and
//! acknowledged when every shard and peer that matched has answered.
//!
//! ```text
//! match (routes, peers' filters, local filters) -> lease, room? -> numbers -> shards, peers, local sessions
//!                                                      | no: the match is dropped and the caller keeps the PUBLISH
//! ```

use std::sync::Arc;

use covey_codec::QoS;
use covey_core::shard::Publication;
use covey_core::subscriptions::Matches;
use covey_core::topic::Name;
use covey_mqtt::budget::Budget;
use covey_mqtt::session::Message;
use covey_types::{NodeEpoch, ShardId};

use super::broadcasts::Broadcasts;
use super::message;
use super::pending_ack::{PendingAck, Receipt};
use crate::Observer;
use crate::lease::Lease;
use crate::session::Registry;
use crate::shard;
use crate::state::MetaReplica;
use crate::transient::{Outgoing, Peers};
use crate::window::{Dropped, LARGE_BYTES, WINDOW_BYTES};

/// Reason why a message was sent to no receiver.
#[derive(Debug)]
pub(crate) enum Unrouted {
    /// The epoch did not hold a valid lease while the message was matched.
    NoLease,
    /// This window of a shard or a node is full.
    NoRoom(Budget),
}

/// Distinguishes a new message from one that may have been routed before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Every receiver gets it.
    First,
    /// A client has repeated its QoS 2 publish. Shards send no copies at QoS 0: those bypass the log, which alone recognises
    /// a repetition ([MQTT-4.3.3-10]).
    Repeated,
}

/// How far a message may fill the windows of its receivers. One that has no connection to wait with may exceed their size. So if
/// publishers have filled the window of a receiver that is down, the other receivers still get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fill {
    /// A large publish of an open connection. It gets only a part of a shard's window, since all other operations wait behind it.
    Large,
    /// Any other publish.
    Window,
    /// A retained message that is stored when its connection ends, and the publishes before it.
    Stored,
    /// A will. The others leave it room.
    Will,
    /// A will for which the volume has no room. It goes to no shard that would queue it.
    UnqueuedWill,
}

impl Fill {
    /// Returns the fill for a publish of an open connection.
    pub(crate) fn of(message: &Message) -> Self {
        if message::size(message) > LARGE_BYTES.get() { Self::Large } else { Self::Window }
    }

    /// Returns the fill for the next shard of a message. Only the first one paces a large message: the parts of several shards might
    /// never have room at the same time.
    fn take_for_shard(&mut self) -> Self {
        std::mem::replace(self, if *self == Self::Large { Self::Window } else { *self })
    }

    /// Returns the bytes in a window above which the message waits.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Self::Large | Self::Window => WINDOW_BYTES.get(),
            Self::Stored => WINDOW_BYTES.get() / 2 * 3,
            Self::Will | Self::UnqueuedWill => WINDOW_BYTES.get() * 2,
        }
    }
}

/// The shards and the other nodes that want a message, each with its highest QoS.
struct Receivers {
    shards: Matches<ShardId, QoS>,
    peers: Vec<(Arc<Outgoing>, QoS)>,
    /// The fill by which all of them have room.
    fill: Fill,
}

/// Finds the receivers of a message and sends it to them.
pub(crate) struct Router {
    /// Routes of the shards.
    pub(crate) meta: Arc<MetaReplica>,
    /// Client of each shard, by shard number.
    pub(crate) shards: Vec<Arc<shard::ShardClient>>,
    /// Streams to the transient sessions of other nodes.
    pub(crate) peers: Arc<Peers>,
    /// Sessions whose connections are on this node.
    pub(crate) sessions: Arc<Registry>,
    /// Paces messages for many durable sessions.
    pub(crate) broadcasts: Broadcasts,
    /// Has to cover the matching.
    pub(crate) lease: Arc<Lease>,
    /// Counts messages that are dropped.
    pub(crate) observer: Arc<dyn Observer>,
}

impl std::fmt::Debug for Router {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

impl Router {
    /// Returns the client of the shard that a client id belongs to. It never changes: `crc32c(client id) mod shards` is
    /// part of the format on disk (docs/clustering.md#groups).
    pub(crate) fn shard_client_of(&self, client: &str) -> &Arc<shard::ShardClient> {
        let index = crc32c::crc32c(client.as_bytes()) as usize % self.shards.len().max(1);
        let shard = self.shards.get(index);
        shard.unwrap_or_else(|| unreachable!("the configuration was checked: there is at least one shard"))
    }

    /// Returns a full window for which the message would have to wait; `None` if there is none, or no lease to tell.
    pub(crate) fn full_window_for(&self, message: &Message, fill: Fill, epoch: NodeEpoch) -> Option<Budget> {
        // Usually none is full, and then the message need not be matched twice.
        let is_any_full =
            || self.shards.iter().any(|shard| shard.full_window(fill).is_some()) || self.peers.has_full_window();
        if message.qos == QoS::AtMostOnce || !is_any_full() {
            return None;
        }
        match self.receivers(&Name::borrowed(&message.topic).ok()?, message.qos, fill, epoch) {
            Err(Unrouted::NoRoom(window)) => Some(window),
            Ok(_) | Err(Unrouted::NoLease) => None,
        }
    }

    /// Routes a message under an epoch.
    ///
    /// # Errors
    /// Returns why nothing was sent.
    pub(crate) fn route(
        &self,
        message: &Publication,
        attempt: Attempt,
        fill: Fill,
        epoch: NodeEpoch,
    ) -> Result<PendingAck, Unrouted> {
        let Ok(name) = Name::borrowed(&message.topic) else { return Ok(PendingAck::default()) };
        let receivers = self.receivers(&name, message.qos, fill, epoch)?;
        let mut pending = self.send(receivers, message, attempt, epoch);
        pending.note_transient(self.sessions.deliver(&name, message));
        Ok(pending)
    }

    /// Routes a message of a client that is neither retained nor of QoS 2. It is encoded only if a shard or another node wants it.
    ///
    /// # Errors
    /// Returns why nothing was sent.
    pub(crate) fn route_at_once(
        &self,
        message: &Message,
        publisher: &str,
        epoch: NodeEpoch,
    ) -> Result<PendingAck, Unrouted> {
        let mut pending = PendingAck::default();
        let Ok(name) = Name::borrowed(&message.topic) else { return Ok(pending) };
        let receivers = self.receivers(&name, message.qos, Fill::of(message), epoch)?;
        if !receivers.shards.is_empty() || !receivers.peers.is_empty() {
            pending = self.send(receivers, &message::publication(message, publisher), Attempt::First, epoch);
        }
        pending.note_transient(self.sessions.deliver_at_once(&name, message, publisher));
        Ok(pending)
    }

    /// Returns the shards and nodes that want a message of this topic and QoS, if all of them have room for it.
    fn receivers(
        &self,
        name: &Name<&str>,
        published: QoS,
        fill: Fill,
        epoch: NodeEpoch,
    ) -> Result<Receivers, Unrouted> {
        // Without a lease the routes and filters may be outdated.
        let matched = self.lease.throughout(epoch, || {
            let shards = self.meta.state.read().matches(name);
            (shards, self.peers.wanting(name))
        });
        let (mut shards, peers) = matched.ok_or(Unrouted::NoLease)?;
        let is_kept = |qos: QoS| qos.min(published) > QoS::AtMostOnce;
        if fill == Fill::UnqueuedWill {
            shards.retain(|(_, qos)| !is_kept(*qos));
        }
        let keeping = shards.iter().filter(|(_, qos)| is_kept(*qos)).filter_map(|(id, _)| self.shards.get(id.index()));
        let of_peers = peers.iter().filter(|(_, qos)| is_kept(*qos)).map(|(peer, _)| peer.window());
        let of_peers = of_peers.filter(|window| window.used() > fill.bytes());
        let mut next = fill;
        if let Some(full) = keeping.filter_map(|shard| shard.full_window(next.take_for_shard())).chain(of_peers).next()
        {
            return Err(Unrouted::NoRoom(full.clone()));
        }
        Ok(Receivers { shards, peers, fill })
    }

    fn send(&self, mut receivers: Receivers, message: &Publication, attempt: Attempt, epoch: NodeEpoch) -> PendingAck {
        let mut pending = PendingAck::default();
        if receivers.shards.iter().any(|(_, qos)| message.qos.min(*qos) == QoS::AtMostOnce) {
            self.broadcasts.charge_turn(&message.topic);
        }
        for (id, qos) in receivers.shards {
            let Some(shard) = self.shards.get(id.index()) else { continue };
            if qos.min(message.qos) > QoS::AtMostOnce {
                pending
                    .shards
                    .push((id, shard.enqueue(epoch, message.clone(), attempt, receivers.fill.take_for_shard())));
                continue;
            }
            // QoS 0 needs no commit.
            pending.note(Receipt::AtQos0);
            if attempt != Attempt::Repeated {
                self.count(shard.send_qos0(message));
            }
        }
        for (peer, qos) in receivers.peers {
            let qos = qos.min(message.qos);
            if qos == QoS::AtMostOnce {
                let sent = peer.send_qos0(Publication { qos, ..message.clone() });
                pending.note(match sent {
                    Ok(()) => Receipt::Taken,
                    Err(Dropped::WindowFull) => Receipt::AtQos0,
                    Err(Dropped::Unreachable) => Receipt::Unmatched,
                });
                self.count(sent);
            } else {
                pending.peers.push(peer.send(message.clone()));
            }
        }
        pending
    }

    fn count(&self, sent: Result<(), Dropped>) {
        match sent {
            Ok(()) => {}
            Err(Dropped::Unreachable) => self.observer.dropped_unreachable(),
            Err(Dropped::WindowFull) => self.observer.dropped_unrouted(),
        }
    }
}
