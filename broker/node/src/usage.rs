//! Disk space and memory that the queues of each shard take on all its replicas (docs/adr/0063-usage-of-replicas.md).
//!
//! A node accepts messages for shards that it does not hold, and the followers of a shard hold other shards than its leader. So each
//! node reports on its replicas when it renews its lease, and the grant has the reports of the others.
//!
//! ```text
//! volume, replicas ─► ClusterUsage::own ─► Renewal ─► meta leader merges ─► Grant ─► ClusterUsage::on_grant ─► publishes, leaders
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use covey_codec::QoS;
use covey_core::shard::Will;
use covey_core::topic::Name;
use covey_mqtt::session::Message;
use covey_raft::RaftGroups;
use covey_types::{GroupId, NodeId, ShardId};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::clock;
use crate::frame::trailing;
use crate::membership::has_replica;
use crate::pressure::MemoryPressure;
use crate::state::{MetaReplica, ShardReplica};

/// Bytes of the reserve of a volume that the wills which one node publishes may take.
const WILL_RESERVE_BYTES: u64 = 16 << 20;
/// Time that the state store is given to return the space of delivered messages. It begins after about 20 s.
const RECLAIM_TIME: Duration = Duration::from_mins(1);

/// Disk and memory that the queues of one shard take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardUsage {
    /// Bytes of memory that their index is charged. Only the leader reports them: a follower may have the state of long ago.
    pub(crate) index_bytes: u64,
    /// Queues have grown into the reserve of a volume that has a replica of the shard.
    pub(crate) is_full: bool,
}

/// Usage of one node, or the highest of several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// A shard that is missing takes nothing.
    pub(crate) shards: BTreeMap<ShardId, ShardUsage>,
    /// The process is above its memory watermark.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "trailing")]
    pub(crate) has_pressure: bool,
}

impl Usage {
    /// Returns the highest usage that is reported for each shard.
    pub(crate) fn highest<'a>(reports: impl Iterator<Item = &'a Self>) -> Self {
        let mut merged = Self::default();
        for report in reports {
            merged.has_pressure |= report.has_pressure;
            for (shard, reported) in &report.shards {
                let highest = merged.shards.entry(*shard).or_default();
                highest.index_bytes = highest.index_bytes.max(reported.index_bytes);
                highest.is_full |= reported.is_full;
            }
        }
        merged
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shards.is_empty() && !self.has_pressure
    }

    fn of(&self, shard: ShardId) -> ShardUsage {
        self.shards.get(&shard).copied().unwrap_or_default()
    }

    fn full_shards(&self) -> Vec<u16> {
        self.shards.iter().filter(|(_, usage)| usage.is_full).map(|(shard, _)| shard.get()).collect()
    }
}

/// Tells whether queues have filled a volume.
#[derive(Debug, Default)]
struct Cause {
    /// Boot-time clock at which the queues last took at least the shortfall; `None` if they have not since it began.
    queues_at: Option<Duration>,
}

impl Cause {
    fn note(&mut self, shortfall: u64, queued: u64, now: Duration) {
        if shortfall == 0 {
            self.queues_at = None;
        } else if queued >= shortfall {
            self.queues_at = Some(now);
        }
    }

    /// Messages that were just delivered still take their space. New ones on top of them would look like other data.
    fn is_queues(&self, now: Duration) -> bool {
        self.queues_at.is_some_and(|at| now < at + RECLAIM_TIME)
    }
}

/// The state of this node's volume and memory, and the usage that the other nodes have reported.
#[derive(Debug)]
pub(crate) struct ClusterUsage {
    raft: RaftGroups,
    meta: Arc<MetaReplica>,
    /// All shards, by number.
    replicas: Vec<Arc<ShardReplica>>,
    /// Less than the reserve of this node's volume is free.
    is_nearly_full: AtomicBool,
    cause: Mutex<Cause>,
    /// From the last grant.
    others: RwLock<Usage>,
    /// A shard in `others` is full. Each publish reads this, so it needs no lock.
    has_full_shard: AtomicBool,
    /// Bytes of the wills that were to be queued since space is short.
    will_bytes: AtomicU64,
    pub(crate) pressure: MemoryPressure,
}

impl ClusterUsage {
    pub(crate) fn new(
        raft: RaftGroups,
        meta: Arc<MetaReplica>,
        replicas: Vec<Arc<ShardReplica>>,
        pressure: MemoryPressure,
    ) -> Arc<Self> {
        let (is_nearly_full, cause, others, has_full_shard, will_bytes) = Default::default();
        Arc::new(Self { raft, meta, replicas, is_nearly_full, cause, others, has_full_shard, will_bytes, pressure })
    }

    /// Sets the bytes by which the free space of this node's volume is below the reserve. Locks each shard in turn unless that is 0.
    ///
    /// A volume that other data has filled does not stop the other nodes: no consumer could end that.
    pub(crate) fn set_shortfall(&self, bytes: u64) {
        let replicas = self.replicas.iter().filter(|_| bytes > 0);
        let queued = replicas.map(|replica| replica.state.lock().queue_row_bytes()).sum();
        self.cause.lock().note(bytes, queued, clock::now());
        self.is_nearly_full.store(bytes > 0, Ordering::Relaxed);
        self.reset_will_bytes();
    }

    /// Returns the usage of the replicas of this node. It takes no lock of a shard, since the lease waits for it.
    pub(crate) fn own(&self) -> Usage {
        let is_filled = self.cause.lock().is_queues(clock::now());
        let roster = is_filled.then(|| self.meta.roster(&self.raft));
        let of_shard = |(shard, replica): (ShardId, &Arc<ShardReplica>)| {
            let is_held = |roster| has_replica(&self.raft, self.raft.node(), GroupId::shard(shard), roster);
            let index_bytes = if replica.is_led() { replica.index_bytes() } else { 0 };
            (shard, ShardUsage { index_bytes, is_full: roster.as_ref().is_some_and(is_held) })
        };
        let shards = (0..).map(ShardId::new).zip(&self.replicas).map(of_shard);
        let shards = shards.filter(|(_, usage)| *usage != ShardUsage::default()).collect();
        Usage { shards, has_pressure: self.pressure.is_here() }
    }

    /// Takes in the usage of the other nodes.
    pub(crate) fn on_grant(&self, others: Usage) {
        self.pressure.on_grant(others.has_pressure);
        let shards = others.full_shards();
        let former = std::mem::replace(&mut *self.others.write(), others).full_shards();
        self.has_full_shard.store(!shards.is_empty(), Ordering::Relaxed);
        self.reset_will_bytes();
        if shards == former {
            return;
        }
        if shards.is_empty() {
            info!("no other broker reports a volume that queues have filled");
        } else {
            warn!(
                ?shards,
                "queues have filled the volume of another broker: messages for these shards are refused; start the consumers, \
                 or enlarge the volumes (docs/operations.md#the-disk-fills-up)"
            );
        }
    }

    /// Returns the bytes of the index of a shard's queues, as another node that leads it has reported them lately.
    pub(crate) fn index_bytes_elsewhere(&self, shard: ShardId) -> u64 {
        self.others.read().of(shard).index_bytes
    }

    /// Returns whether this node may add messages or sessions to a shard.
    pub(crate) fn has_space_in(&self, shard: ShardId) -> bool {
        !self.is_short() || !(self.is_nearly_full.load(Ordering::Relaxed) || self.others.read().of(shard).is_full)
    }

    /// Returns whether this node, as the leader of a shard, may add to it for a client of `holder`. Other data on its volume refuses only
    /// its own clients.
    pub(crate) fn has_space_for_client(&self, shard: ShardId, holder: Option<NodeId>) -> bool {
        let is_full = || self.others.read().of(shard).is_full || self.cause.lock().is_queues(clock::now());
        self.has_space_in(shard) || (holder.is_some_and(|holder| holder != self.raft.node()) && !is_full())
    }

    /// Returns whether there is space for all that a publish would store. An empty retained message makes room, but its copies
    /// for durable sessions take some.
    pub(crate) fn has_space_for(&self, message: &Message) -> bool {
        let is_kept = message.retain && !message.payload.is_empty();
        !(is_kept && self.is_nearly_full.load(Ordering::Relaxed))
            && self.has_space_to_queue(&message.topic, message.qos)
    }

    /// Returns whether there is space to queue a will, and counts it. A will cannot be refused as a publish is, and the next CONNECT of its
    /// device waits for it. So wills get a part of the reserve, but a client that connects again and again must not use it up.
    pub(crate) fn take_space_for_will(&self, will: &Will) -> bool {
        // Each shard may store it.
        let bytes = will.bytes() * self.replicas.len() as u64;
        self.has_space_to_queue(&will.topic, will.qos)
            || self.will_bytes.fetch_add(bytes, Ordering::Relaxed) < WILL_RESERVE_BYTES
    }

    /// Returns whether each shard that would queue a message of this topic and QoS has space.
    fn has_space_to_queue(&self, topic: &str, qos: QoS) -> bool {
        if qos == QoS::AtMostOnce || !self.is_short() {
            return true;
        }
        let Ok(name) = Name::borrowed(topic) else { return true };
        let shards = self.meta.state.read().matches(&name);
        shards.iter().all(|(shard, wanted)| *wanted == QoS::AtMostOnce || self.has_space_in(*shard))
    }

    /// Returns whether any shard lacks space.
    fn is_short(&self) -> bool {
        self.is_nearly_full.load(Ordering::Relaxed) || self.has_full_shard.load(Ordering::Relaxed)
    }

    fn reset_will_bytes(&self) {
        if !self.is_short() {
            self.will_bytes.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_count_as_the_cause_of_a_shortfall_until_their_space_has_had_time_to_return() {
        let mut cause = Cause::default();
        for (what, second, shortfall, queued, expected) in [
            ("other data", 0, 10, 9, false),
            ("queues", 2, 10, 10, true),
            ("they are delivered", 61, 10, 0, true),
            ("the space does not return", 62, 10, 0, false),
            ("queues again", 64, 10, 99, true),
            ("the space has returned", 66, 0, 99, false),
            ("other data again", 68, 10, 0, false),
        ] {
            let now = Duration::from_secs(second);
            cause.note(shortfall, queued, now);
            assert_eq!(cause.is_queues(now), expected, "{what}");
        }
    }
}
