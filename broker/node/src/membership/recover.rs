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
        let mut commands = BTreeMap::from([
            (GroupId::META, Command::Recover { survivor: node }.encode()),
            (GroupId::RETAINED, retained::Entry { recovered: true, ..retained::Entry::default() }.encode()),
        ]);
        // A shard that has lost entries gives out the numbers of wills and QoS 2 publishes again. The others must not take these
        // for repetitions.
        let forget =
            shard::Entry { time: 0, operations: vec![shard::Operation::ForgetKeys { keep_bytes: 0 }] }.encode();
        commands.extend(ShardId::all(config.cluster.shards).map(|shard| (GroupId::shard(shard), forget.clone())));
        let groups: Vec<GroupId> = commands.keys().copied().collect();
        take_over(log, node, Member { ordinal: identity.ordinal() }, &groups, &commands).await
    })
}
