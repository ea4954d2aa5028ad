//! Recovery: a node continues the cluster alone after the disks of a majority are lost.

use std::collections::BTreeMap;
use std::io;

use covey_contract::config::Config;
use covey_core::meta::Command;
use covey_core::{retained, shard};
use covey_log::segment::Log;
use covey_raft::{Member, take_over};
use covey_types::{GroupId, ShardId};
use futures::future::BoxFuture;

use super::Identity;

/// Makes this node the only member of its cluster, in its log. Called before [`start`](fn@crate::start), and only when a
/// person has decided that the other disks are lost: what they alone had is gone, and they are removed for good. Other nodes
/// join with empty disks.
///
/// # Errors
/// If the log cannot be read or written, or this disk has no replica of some group.
pub fn recover<'a>(config: &'a Config, identity: &'a Identity, log: &'a Log) -> BoxFuture<'a, io::Result<()>> {
    Box::pin(async move {
        let node = identity.node();
        let mut groups = BTreeMap::from([
            (GroupId::META, vec![Command::Recover { survivor: node }.encode(), Command::SkipEpochs.encode()]),
            (GroupId::RETAINED, vec![retained::Entry { recovered: true, ..retained::Entry::default() }.encode()]),
        ]);
        let entry = shard::Entry { time: 0, operations: vec![shard::Operation::Recover] }.encode();
        groups.extend(ShardId::all(config.cluster.shards).map(|shard| (GroupId::shard(shard), vec![entry.clone()])));
        take_over(log, node, Member { ordinal: identity.ordinal() }, &groups).await
    })
}
