//! Spreads the leaders of the shards over the nodes; one task per node.
//!
//! A node that restarts leads nothing, and after a rollout one node can lead every shard. A node that leads more than its share
//! therefore returns shards to their preferred leaders, as Kafka does. Invariant: a shard moves only to its preferred leader, so
//! it never moves back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_supervise::sleep_period;
use covey_types::{GroupId, NodeId, ShardId};
use tokio::time::Instant;
use tracing::{debug, info};

use super::handover::is_linked_to_all;
use super::voters::preferred_leader;
use super::{Membership, Roster};
use crate::network::Reports;

/// Members that can take a shard, each with the time since which every round has shown that. A node that restarts again and
/// again therefore gets none.
#[derive(Debug, Default)]
struct Fitness(BTreeMap<NodeId, Instant>);

impl Fitness {
    /// Takes in a round of reports. A node is fit if it can lead, and if it and each member that this node reaches can call each other.
    /// Otherwise it would hand the shard back.
    fn note(&mut self, reports: &Reports, own: NodeId) {
        let reached = || reports.iter().filter_map(|(node, report)| Some((*node, report.as_ref()?)));
        let members: Vec<NodeId> = reached().map(|(node, _)| node).chain([own]).collect();
        let former = std::mem::take(&mut self.0);
        for (node, report) in reached() {
            if report.can_lead && is_linked_to_all(reports, node, &members) {
                self.0.insert(node, former.get(&node).copied().unwrap_or_else(Instant::now));
            }
        }
    }

    fn has_lasted(&self, node: NodeId, time: Duration) -> bool {
        self.0.get(&node).is_some_and(|since| since.elapsed() >= time)
    }
}

/// Returns the shards that a node may give away, each with its preferred leader: none unless it leads more than its share.
fn surplus(own: NodeId, led: &[ShardId], shards: usize, roster: &Roster) -> Vec<(ShardId, NodeId)> {
    if led.len() <= shards.div_ceil(roster.staying.len().max(1)) {
        return Vec::new();
    }
    let preferred = led.iter().filter_map(|shard| Some((*shard, preferred_leader(*shard, roster)?)));
    preferred.filter(|(_, leader)| *leader != own).collect()
}

impl Membership {
    /// Hands over one shard per lease while this node leads more than its share, once it has got no further shard for the time
    /// `after`. Never returns.
    pub(crate) async fn balance_leaders(self: Arc<Self>, after: Duration) {
        let mut former = Vec::new();
        let (node, lease, mut fitness) = (&self.node, self.node.config.fence.lease, Fitness::default());
        loop {
            sleep_period(lease).await;
            let led: Vec<ShardId> = node.groups_led().filter_map(GroupId::as_shard).collect();
            let surplus = surplus(node.id, &led, node.config.cluster.shards.into(), &node.roster());
            let has_gained = led.iter().any(|shard| !former.contains(shard));
            former = led;
            if surplus.is_empty() || has_gained {
                fitness = Fitness::default();
                continue;
            }
            fitness.note(&node.network.reports(lease / 3).await, node.id);
            let behind = node.voters_behind();
            let can_take = |(shard, to): &(ShardId, NodeId)| {
                fitness.has_lasted(*to, after)
                    && behind.get(&GroupId::shard(*shard)).is_none_or(|voters| !voters.contains(to))
            };
            let Some((shard, successor)) = surplus.into_iter().find(can_take) else { continue };
            let group = GroupId::shard(shard);
            info!(%group, %successor, "handing the leadership over, because this node leads more shards than its share");
            if let Err(error) = node.transfer_leader(group, successor).await {
                debug!(%group, %error, "leadership not transferred");
                fitness.0.remove(&successor);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_types::Ordinal;

    use super::*;
    use crate::lease::Report;

    const NODES: [NodeId; 3] = [NodeId::new(10), NodeId::new(11), NodeId::new(12)];

    #[test]
    fn only_a_node_above_its_share_gives_shards_away_and_keeps_its_own() {
        let roster = Roster { staying: (0..).map(Ordinal::new).zip(NODES).collect(), ..Roster::default() };
        let given = |led: &[u16]| {
            let led: Vec<ShardId> = led.iter().copied().map(ShardId::new).collect();
            surplus(NODES[0], &led, 8, &roster).into_iter().map(|(shard, to)| (shard.get(), to)).collect::<Vec<_>>()
        };
        assert_eq!(given(&[1, 2, 4]), []);
        assert_eq!(given(&[0, 2, 3, 4]), [(2, NODES[2]), (4, NODES[1])]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_gets_shards_only_after_it_was_fit_in_every_round_for_a_while() {
        let [own, taker, third] = NODES;
        let report =
            |can_lead, reaches: &[NodeId]| Some(Report { can_lead, reaches: reaches.to_vec(), ..Report::default() });
        let round = |can_lead, reaches: &[NodeId]| {
            Reports::from([(taker, report(can_lead, reaches)), (third, report(false, &[own, taker]))])
        };
        let uncalled = [(taker, report(true, &[own, third])), (third, report(false, &[own]))].into();
        let (mut fitness, fit) = (Fitness::default(), round(true, &[own, third]));
        for unfit in
            [round(false, &[own, third]), round(true, &[own]), round(true, &[third]), [(taker, None)].into(), uncalled]
        {
            fitness.note(&unfit, own);
            for _ in 0..3 {
                fitness.note(&fit, own);
                assert!(!fitness.has_lasted(taker, Duration::from_secs(3)), "{unfit:?}");
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert!(fitness.has_lasted(taker, Duration::from_secs(3)));
        }
    }
}
