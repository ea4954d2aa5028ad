//! Warnings about machines whose loss would end a majority.

use super::*;

/// Returns the message of a healthy quorum.
fn message(nodes: &[Node]) -> String {
    let status = Case { nodes: nodes.to_vec(), ..Case::default() }.status();
    let quorum = status.conditions.into_iter().find(|condition| condition.type_ == condition::QUORUM_HEALTHY).unwrap();
    assert_eq!(quorum.status, "True");
    quorum.message
}

/// Returns a node on each of these machines. Eight shards have three replicas each, on the nodes from their own number on.
fn placed(machines: &[&str]) -> Vec<Node> {
    let count = u32::try_from(machines.len()).unwrap();
    let place = |(ordinal, machine): (u32, &&str)| {
        let mut node = node(ordinal);
        let shards = (0..8).filter(|shard| (0..3).any(|replica| (shard + replica) % count == ordinal));
        let groups = [0, 1].into_iter().chain(shards.map(|shard| shard + 2));
        node.report.as_mut().unwrap().groups = groups.map(|group| GroupReplica { group, has_leader: true }).collect();
        node.pod.as_mut().unwrap().machine = Some((*machine).into());
        node
    };
    (0..).zip(machines).map(place).collect()
}

#[test]
fn a_majority_that_one_loss_would_end_is_healthy_with_a_warning() {
    assert!(message(&placed(&["a", "b", "c"])).ends_with("every group has a leader"));
    let mut nodes = placed(&["a", "b", "b"]);
    assert!(message(&nodes).contains("2 of 3 nodes run on machine b, and its loss stops the cluster"));
    nodes[0].report.as_mut().unwrap().members = (0..2).map(|ordinal| Member { ordinal, ..Member::default() }).collect();
    assert!(message(&nodes).contains("only 2 nodes are members"));
}

#[test]
fn a_machine_with_two_replicas_of_a_shard_gets_a_warning() {
    let warning = message(&placed(&["a", "b", "b", "c", "a"]));
    assert!(
        warning.contains("machine b has the majority of the replicas of 4 shards, and its loss stops"),
        "{warning}"
    );
    // Nodes 0 and 3 of seven have no shard in common.
    for machines in [&["a", "b", "c", "d", "e"][..], &["a", "b", "c", "a", "d", "e", "f"]] {
        assert!(message(&placed(machines)).ends_with("every group has a leader"), "{machines:?}");
    }
}
