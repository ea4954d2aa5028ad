//! Recovery: makes a node the only voter of every group, when the disks of a majority are lost.
//!
//! Raft knows no such step, and openraft has none: the new members are written into the log before the groups start, as if a
//! leader of a new term had proposed them. Invariant: a node that was a voter and is none now must never vote again, or
//! there would be two majorities. The caller removes those nodes for good.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use covey_log::segment::{Log, Record};
use covey_types::{GroupId, NodeId};
use futures::future::BoxFuture;
use openraft::EntryPayload;
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;

use super::log_store::LogStore;
use super::raft::{Command, LeaderId, LogId, Membership, Vote, encode, encode_entry};
use super::types::Member;

/// Terms by which a recovery moves on. This replica may have missed elections that another group knows of: meta has the term of
/// the last leader of each shard, and refuses the routes of a leader with a lower one.
const SKIPPED_TERMS: u64 = 1 << 16;

/// Writes into the log that `node` is the only voter of these groups, in one unit. The commands of each group follow. Called
/// before [`RaftGroups::start`](super::RaftGroups::start); a repetition is harmless.
///
/// # Errors
/// If the log of a group cannot be read or written, or this disk has no replica of a group.
pub fn take_over<'a>(
    log: &'a Log,
    node: NodeId,
    member: Member,
    groups: &'a BTreeMap<GroupId, Vec<Bytes>>,
) -> BoxFuture<'a, io::Result<()>> {
    Box::pin(async move {
        let mut records = Vec::new();
        for (group, commands) in groups {
            let mut store = LogStore::new(log.clone(), *group);
            let Some(last) = store.get_log_state().await?.last_log_id else {
                return Err(io::Error::other(format!("this disk has no replica of group {group}")));
            };
            let voted = store.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
            let term = last.leader_id.term.max(voted).saturating_add(SKIPPED_TERMS);
            let voters =
                Membership::new(vec![[node].into()], BTreeMap::from([(node, member)])).map_err(io::Error::other)?;
            let commands = commands.iter().map(|command| EntryPayload::Normal(Command(command.clone())));
            let payloads = [EntryPayload::Membership(voters)].into_iter().chain(commands);
            let first_index = last.index.saturating_add(1);
            let entries = (first_index..).zip(payloads).map(|(index, payload)| {
                let log_id = LogId::new(LeaderId { term, node_id: node }, index);
                encode_entry(&openraft::Entry { log_id, payload })
            });
            let entries = entries.collect::<Result<Vec<Bytes>, _>>()?;
            records.push(Record::Vote { group: group.get(), data: encode(&Vote::new_committed(term, node))? });
            records.push(Record::Entries { group: group.get(), first_index, entries });
        }
        log.write(records).await.map_err(io::Error::other)
    })
}
