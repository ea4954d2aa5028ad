//! When the status says that clients are served, and that the quorum is lost.

use super::*;

#[test]
fn without_a_majority_nothing_is_available() {
    let mut nodes = nodes();
    for node in nodes.iter_mut().skip(1) {
        node.report = None;
        node.pod.as_mut().unwrap().ready = false;
    }
    nodes[0].report.as_mut().unwrap().meta_leader = String::new();
    let mut case = Case { nodes, ..Case::default() };
    let status = case.status();
    assert_eq!(status_of(&status.conditions, "Available"), Some("False"));
    assert_eq!(status_of(&status.conditions, "QuorumHealthy"), Some("False"));
    assert_eq!(status.quorum.unwrap().state, "Lost");
    for node in &mut case.nodes[1..] {
        node.report = Some(StatusReply { cluster_id: String::new(), ..StatusReply::default() });
    }
    let message = |status: &MqttClusterStatus| {
        let quorum = status.conditions.iter().find(|condition| condition.type_ == condition::QUORUM_HEALTHY);
        quorum.unwrap().message.clone()
    };
    let expected =
        "mosaic-1, mosaic-2 have empty volumes, and the others are no majority: docs/recovery.md says what to do";
    assert_eq!(message(&case.status()), expected);
}

#[test]
fn nodes_that_still_name_a_leader_which_they_do_not_hear_are_no_majority() {
    for (cut_off, expected) in [(0, "Healthy"), (1, "Degraded"), (3, "Lost")] {
        let mut nodes = nodes();
        for (ordinal, node) in nodes.iter_mut().enumerate() {
            node.report.as_mut().unwrap().groups = vec![GroupReplica { group: 0, has_leader: ordinal >= cut_off }];
        }
        assert_eq!(Case { nodes, ..Case::default() }.status().quorum.unwrap().state, expected);
    }
}

#[test]
fn the_quorum_is_not_lost_while_a_minority_of_the_members_has_the_majority_of_the_voters() {
    for (members, running) in [(4, 2), (7, 3)] {
        for (is_ready, expected) in [(true, "Degraded"), (false, "Lost")] {
            let mut nodes: Vec<_> = (0..members).map(node).collect();
            for node in &mut nodes[..running] {
                node.report.as_mut().unwrap().ready = is_ready;
            }
            for node in &mut nodes[running..] {
                (node.report, node.pod) = (None, Some(PodFacts::default()));
            }
            let quorum = Case { nodes, ..Case::default() }.status().quorum.unwrap();
            assert_eq!(quorum.state, expected, "{running} of {members}");
        }
    }
}

#[test]
fn a_shard_whose_replicas_are_all_down_has_no_leader() {
    for (is_ready_by_kubelet, leaderless, available) in [(false, 1, "False"), (true, 0, "True")] {
        let mut nodes: Vec<_> = (0..7).map(node).collect();
        for node in &mut nodes[..4] {
            node.report.as_mut().unwrap().groups =
                (0..9).map(|group| GroupReplica { group, has_leader: true }).collect();
        }
        for node in &mut nodes[4..] {
            (node.report, node.pod) = (None, Some(PodFacts { ready: is_ready_by_kubelet, ..PodFacts::default() }));
        }
        let status = Case { nodes, ..Case::default() }.status();
        assert_eq!(status_of(&status.conditions, "Available"), Some(available));
        assert_eq!(status.quorum.unwrap().leaderless_groups, leaderless);
    }
}

#[test]
fn new_nodes_that_do_not_start_do_not_cost_the_members_their_majority() {
    for joined in [1, 2] {
        let mut nodes = nodes();
        let report = nodes[0].report.as_mut().unwrap();
        report.members = (0..joined).map(|ordinal| Member { ordinal, node_id: format!("n{ordinal}") }).collect();
        report.meta_leader = "n0".into();
        for node in &mut nodes[1..] {
            (node.report, node.pod) = (None, Some(PodFacts::default()));
        }
        let status = Case { nodes, ..Case::default() }.status();
        assert_eq!(status_of(&status.conditions, "Available"), Some("True"), "{joined} members");
        assert_eq!(status.quorum.unwrap().state, "Degraded");
    }
}

#[test]
fn a_paused_cluster_whose_service_leads_to_no_ready_proxy_is_not_available() {
    let service = serde_json::json!({"spec": {"selector": build::proxy_selector("mosaic")}});
    let mut case = Case { paused: true, service: serde_json::from_value(service).unwrap(), ..Case::default() };
    let status = case.status();
    for (type_, expected) in [("Available", "False"), ("Degraded", "True")] {
        let found = find(&status.conditions, type_).unwrap();
        assert!(found.status == expected && found.message.contains("no pod of HAProxy is ready"), "{found:?}");
    }
    case.paused = false;
    assert_eq!(status_of(&case.status().conditions, "Available"), Some("True"), "this pass turns the Service");
    case.paused = true;
    for node in &mut case.nodes {
        node.report.as_mut().unwrap().ready = false;
    }
    assert_eq!(find(&case.status().conditions, "Degraded").unwrap().reason, "NodesNotReady");
}
