//! Conditions of the status, from facts made by hand.

mod availability;
mod conditions;
mod machines;
mod rollouts;

use covey_contract::access::{Document, FORMAT};
use covey_contract::proto::{AccessStatus as Enforced, GroupReplica, ListenerCertificate, Member, StatusReply};

use super::super::nodes::PodFacts;
use super::super::postponement::Postponement;
use super::super::problem::{self, Cause, Problem};
use super::*;
use crate::conditions::status_of;
use crate::test_support::cluster;

fn projection() -> Projection {
    let document = Document { format: FORMAT, revision: 7, users: vec![] };
    let (outcomes, changed) = (std::collections::BTreeMap::new(), std::collections::BTreeSet::new());
    Projection { hash: document.hash(), document, bytes: 0, outcomes, changed, acls: std::collections::BTreeMap::new() }
}

fn node(ordinal: u32) -> Node {
    let report = StatusReply {
        version: "1.2.3".into(),
        ordinal,
        node_id: format!("n{ordinal}"),
        cluster_id: "c".into(),
        ready: true,
        member: true,
        connections: 10,
        sessions: 5,
        retained: 2,
        storage_free_bytes: 71,
        storage_capacity_bytes: 100,
        meta_leader: "n1".into(),
        access: Some(Enforced { revision: 7, hash: projection().hash, ..Enforced::default() }),
        ..StatusReply::default()
    };
    let pod = PodFacts { ready: true, revision: Some("r".into()), ..PodFacts::default() };
    Node { ordinal, name: format!("mosaic-{ordinal}"), pod: Some(pod), report: Some(report), problem: None }
}

fn nodes() -> Vec<Node> {
    (0..3).map(node).collect()
}

struct Case {
    spec: &'static str,
    nodes: Vec<Node>,
    phase: Phase,
    step: Step,
    scale: scale::Step,
    growth: Option<Growth>,
    postponement: Option<Postponement>,
    last_rollout: Option<RolloutStatus>,
    paused: bool,
    service: Option<Service>,
    blocked: Option<Blocked>,
    apply_error: Option<(&'static str, String)>,
    alerts: Option<Vec<AlertStatus>>,
    certificates: Option<certificates::Report>,
    is_unseen: bool,
    before: Option<MqttClusterStatus>,
    now: i64,
}

impl Default for Case {
    fn default() -> Self {
        Self {
            spec: "{}",
            nodes: nodes(),
            phase: Phase::Formed,
            step: Step::Idle,
            scale: scale::Step::Done,
            growth: Some(Growth::Reached),
            postponement: None,
            last_rollout: None,
            paused: false,
            service: None,
            blocked: None,
            apply_error: None,
            alerts: Some(vec![]),
            certificates: None,
            is_unseen: false,
            before: None,
            now: 100,
        }
    }
}

impl Case {
    fn status(&self) -> MqttClusterStatus {
        self.status_with(&projection())
    }

    fn status_with(&self, projection: &Projection) -> MqttClusterStatus {
        let mut cluster = cluster(self.spec);
        cluster.status = self.before.clone();
        build(&Observed {
            cluster: &cluster,
            paused: self.paused,
            blocked: self.blocked.as_ref(),
            nodes: &self.nodes,
            groups: 10,
            phase: &self.phase,
            step: &self.step,
            scale: &self.scale,
            growth: self.growth.as_ref(),
            postponement: self.postponement.as_ref(),
            last_rollout: self.last_rollout.clone(),
            projection: Some(projection),
            held: None,
            held_rules: None,
            workload: None,
            revision: Some("r").filter(|_| !self.is_unseen),
            is_unseen: self.is_unseen,
            size: 3,
            pods: &[],
            entrance: &[],
            service: self.service.as_ref(),
            apply_error: self.apply_error.clone(),
            alerts: self.alerts.clone(),
            certificates: self.certificates.as_ref(),
            now: Timestamp::from_second(self.now).unwrap(),
        })
    }
}

fn table(status: &MqttClusterStatus) -> Vec<String> {
    status.conditions.iter().map(|one| format!("{}={}/{}", one.type_, one.status, one.reason)).collect()
}

#[test]
fn a_rotation_names_the_nodes_that_it_waits_for() {
    let report = |phase| certificates::Report {
        revision: "new".into(),
        phase,
        authority_ends: 86_400,
        brokers_end: 0,
        operator_ends: 0,
    };
    let mut case = Case { certificates: Some(report(Some(crate::rotation::Phase::TrustNew))), ..Case::default() };
    for ordinal in [0, 2] {
        case.nodes[ordinal].report.as_mut().unwrap().certificates = "new".into();
    }
    let waiting = case.status().certificates.unwrap();
    assert_eq!((waiting.rotation.as_deref(), waiting.waiting_for), (Some("TrustNew"), vec!["mosaic-1".to_owned()]));
    assert_eq!(waiting.authority_expires, "1970-01-02T00:00:00Z");
    case.certificates = Some(report(None));
    let settled = case.status().certificates.unwrap();
    assert_eq!((settled.rotation, settled.waiting_for), (None, vec![]));
}

#[test]
fn a_healthy_cluster_says_so_in_every_condition() {
    let status = Case::default().status();
    assert_eq!(
        table(&status),
        [
            "Ready=True/AllNodesReady",
            "Available=True/Serving",
            "Progressing=False/Settled",
            "Degraded=False/Healthy",
            "QuorumHealthy=True/Quorum",
            "AclSynced=True/AllNodesEnforce",
            "Alerting=False/NoAlerts",
            "UpgradePending=False/NothingPostponed",
            "ScalingLimited=False/WantedSize",
            "Resizing=False/SizeReached",
            "Paused=False/NotPaused",
        ]
    );
    assert_eq!(
        (status.ready.as_str(), status.ready_replicas, status.selector.as_str()),
        ("3/3", 3, "app.kubernetes.io/component=broker,covey.io/cluster=mosaic")
    );
    let totals = status.totals.unwrap();
    assert_eq!((totals.connections, totals.sessions, totals.retained), (30, 15, 2));
    assert_eq!(status.quorum.unwrap().meta_leader.as_deref(), Some("mosaic-1"));
    assert_eq!(status.version.unwrap().current, "1.2.3");
    assert_eq!(status.nodes[0].disk_free_percent, Some(71));
    assert_eq!(status.acl.unwrap().nodes_in_sync, 3);
    assert_eq!(status.observed_generation, Some(4));
    assert_eq!(status.volume_size.as_deref(), Some("10Gi"));
}

#[test]
fn the_size_of_the_volumes_is_noted_when_every_claim_asks_for_it() {
    let noted = |growth, phase| {
        let status = Case { phase, growth, ..Case::default() }.status();
        (status.volume_size.is_some(), status_of(&status.conditions, "Resizing").map(str::to_owned))
    };
    let growing = || Some(Growth::Growing { waiting: "x".into() });
    assert_eq!(noted(growing(), Phase::Formed), (true, Some("True".into())));
    assert_eq!(noted(growing(), Phase::Forming { waiting: String::new() }), (false, Some("True".into())));
    assert_eq!(noted(Some(Growth::Refused { why: "x".into() }), Phase::Formed), (false, Some("True".into())));
    assert_eq!(noted(None, Phase::Formed), (false, Some("Unknown".into())));
}

#[test]
fn a_certificate_that_cannot_be_used_is_named_with_its_secret() {
    let spec = "{listeners: [{name: mqtts, protocol: mqtts, port: 8883, tls: {secretName: mosaic-tls}}]}";
    let with = |sha256: &str, problem: &str| {
        let mut nodes = nodes();
        for node in &mut nodes {
            let certificate = ListenerCertificate {
                listener: "mqtts".into(),
                sha256: sha256.into(),
                not_after: 86_400,
                problem: problem.into(),
            };
            node.report.as_mut().unwrap().listener_certificates = vec![certificate];
        }
        Case { spec, nodes, ..Case::default() }.status()
    };
    let message = |status: &MqttClusterStatus| status.conditions.last().unwrap().message.clone();
    let served = with("ab12", "");
    assert_eq!(table(&served).last().unwrap(), "TlsReady=True/CertificatesLoaded");
    let presented = &served.nodes[0].certificates[0];
    assert_eq!((presented.sha256.as_str(), presented.expires.as_str()), ("ab12", "1970-01-02T00:00:00Z"));
    let missing = with("", "failed to read tls.crt");
    assert_eq!(table(&missing).last().unwrap(), "TlsReady=False/CertificateUnusable");
    assert_eq!(
        message(&missing),
        "listener mqtts on mosaic-0, mosaic-1, mosaic-2: failed to read tls.crt; clients are refused; check Secret \
         mosaic-tls"
    );
    assert!(missing.nodes[0].certificates.is_empty());
    assert!(message(&with("ab12", "the certificate has expired")).contains("the broker keeps what it has loaded"));
}

#[test]
fn a_second_pass_over_the_same_facts_changes_nothing() {
    let first = Case::default().status();
    let second = Case { before: Some(first.clone()), now: 9999, ..Case::default() }.status();
    assert_eq!(second, first);
    assert!(!is_urgent(Some(&first), &second));
}

#[test]
fn counts_alone_are_not_urgent() {
    let first = Case::default().status();
    let mut busy = nodes();
    busy[0].report.as_mut().unwrap().connections = 999;
    let second = Case { nodes: busy, before: Some(first.clone()), ..Case::default() }.status();
    assert_ne!(second, first);
    assert!(!is_urgent(Some(&first), &second));
    let rollout = |clients_moved, duration: Option<&str>| {
        let record = RolloutStatus { clients_moved, duration: duration.map(str::to_owned), ..RolloutStatus::default() };
        Case { last_rollout: Some(record), ..Case::default() }.status()
    };
    assert!(!is_urgent(Some(&rollout(1, None)), &rollout(2, None)));
    assert!(is_urgent(Some(&first), &rollout(1, None)) && is_urgent(Some(&rollout(2, None)), &rollout(2, Some("9s"))));
}

#[test]
fn a_node_that_is_gone_degrades_and_is_named() {
    let mut nodes = nodes();
    nodes[2].report = None;
    nodes[2].pod = None;
    let status = Case { nodes, ..Case::default() }.status();
    assert_eq!(status_of(&status.conditions, "Ready"), Some("False"));
    assert_eq!(status_of(&status.conditions, "Degraded"), Some("True"));
    assert_eq!(status_of(&status.conditions, "Available"), Some("True"));
    assert_eq!(status_of(&status.conditions, "AclSynced"), Some("False"));
    assert!(status.conditions[0].message.contains("mosaic-2 has no pod"), "{}", status.conditions[0].message);
    assert_eq!((status.ready.as_str(), status.nodes[2].state.as_str()), ("2/3", "Missing"));
    assert_eq!(status.quorum.unwrap().state, "Degraded");
}

#[test]
fn a_foreign_disk_is_the_reason_of_ready() {
    let phase = Phase::Foreign { disks: vec![(1, "x".into())] };
    let status = Case { phase, ..Case::default() }.status();
    assert_eq!(status.conditions[0].reason, "ForeignDisk");
    assert!(status.conditions[0].message.contains("node 1 carries cluster x"));
    assert_eq!(status.nodes[1].state, "Foreign");
}

#[test]
fn a_refused_revision_is_named_with_its_reason() {
    let mut nodes = nodes();
    let access = nodes[1].report.as_mut().unwrap().access.as_mut().unwrap();
    (access.rejected_revision, access.rejected_reason) = (99, "not JSON".into());
    let status = Case { nodes, ..Case::default() }.status();
    let synced = status.conditions.iter().find(|one| one.type_ == "AclSynced").unwrap();
    assert_eq!((synced.status.as_str(), synced.reason.as_str()), ("False", "RevisionRefused"));
    assert!(synced.message.contains("mosaic-1 refused access revision r99: not JSON"));
}

#[test]
fn what_could_not_be_applied_is_said() {
    let status =
        Case { apply_error: Some((reason::APPLY_FAILED, "failed to apply StatefulSet".into())), ..Case::default() }
            .status();
    assert!(table(&status).contains(&"Degraded=True/ApplyFailed".to_owned()));
}

#[test]
fn alerts_are_counted_and_capped() {
    let alert = |number| AlertStatus { name: format!("A{number:02}"), ..AlertStatus::default() };
    let status = Case { alerts: Some((0..25).map(alert).collect()), ..Case::default() }.status();
    assert_eq!((status.alerts_firing, status.alerts.len()), (25, 20));
    assert_eq!(status_of(&status.conditions, "Alerting"), Some("True"));
}

#[test]
fn an_invalid_spec_is_named_and_everything_else_is_said_as_ever() {
    let blocked = Blocked { reason: reason::INVALID, message: "replicas must not be 2".into() };
    let before = Case::default().status();
    let status = Case { blocked: Some(blocked.clone()), before: Some(before.clone()), ..Case::default() }.status();
    for (type_, wanted) in [("Ready", "False"), ("Degraded", "True")] {
        let condition = status.conditions.iter().find(|one| one.type_ == type_).unwrap();
        assert_eq!((condition.status.as_str(), condition.reason.as_str()), (wanted, "Invalid"));
        assert_eq!(condition.message, "replicas must not be 2");
    }
    assert_eq!(status_of(&status.conditions, "AclSynced"), Some("True"));
    assert_eq!((status.conditions.len(), status.nodes.len()), (11, 3));
    assert!(is_news(Some(&before), &status));
    let unwritten = Case {
        blocked: Some(blocked),
        apply_error: Some((reason::APPLY_FAILED, "no access".into())),
        ..Case::default()
    }
    .status();
    assert_eq!(unwritten.conditions[0].message, "replicas must not be 2; no access");
    assert!(!is_news(Some(&status), &status));
}

fn stuck(cause: Cause, message: &str) -> Problem {
    Problem { cause, message: message.into() }
}

#[test]
fn while_a_cluster_is_formed_the_cause_that_keeps_a_pod_from_starting_is_named() {
    let mut nodes = nodes();
    nodes[1].pod = None;
    nodes[1].report = None;
    nodes[1].problem = Some(stuck(Cause::NotCreated, "cannot be created: exceeded quota"));
    let phase = Phase::Forming { waiting: "waiting for node 1 to answer".into() };
    let status = Case { nodes, phase, ..Case::default() }.status();
    assert_eq!(
        status.conditions[0].message,
        "waiting for node 1 to answer; mosaic-1 cannot be created: exceeded quota"
    );
    assert!(table(&status).contains(&"Degraded=True/PodNotCreated".to_owned()));
}

#[test]
fn a_group_is_leaderless_only_when_no_node_knows_its_leader() {
    let group = |group, has_leader| GroupReplica { group, has_leader };
    let mut nodes = nodes();
    // Node 0 is cut off: it knows no leader; nodes 1 and 2 do. Groups 4 and 5 are held by two nodes each.
    nodes[0].report.as_mut().unwrap().groups = vec![group(3, false), group(4, false), group(5, false)];
    nodes[1].report.as_mut().unwrap().groups = vec![group(3, true), group(4, true)];
    nodes[2].report.as_mut().unwrap().groups = vec![group(3, true), group(5, true)];
    let cut = Case { nodes: nodes.clone(), ..Case::default() }.status();
    assert_eq!(status_of(&cut.conditions, "Available"), Some("True"));
    assert_eq!(cut.quorum.unwrap().leaderless_groups, 0);

    nodes[2].report.as_mut().unwrap().groups[1].has_leader = false;
    let status = Case { nodes, ..Case::default() }.status();
    assert_eq!(status.quorum.clone().unwrap().leaderless_groups, 1);
    assert!(table(&status).contains(&"QuorumHealthy=False/LeaderlessGroups".to_owned()));
    assert!(table(&status).contains(&"Degraded=True/LeaderlessGroups".to_owned()), "a person has to know");
}

#[test]
fn the_version_of_a_cluster_is_the_lowest_by_number_and_not_by_text() {
    let mut nodes = nodes();
    for (node, version) in nodes.iter_mut().zip(["0.10.0", "0.9.0", "0.10.0-rc.1"]) {
        node.report.as_mut().unwrap().version = version.into();
    }
    let status = Case { nodes, ..Case::default() }.status();
    assert_eq!(status.version.unwrap().current, "0.9.0");
}

#[test]
fn a_long_version_is_cut() {
    let mut nodes = nodes();
    nodes[0].report.as_mut().unwrap().version = "x".repeat(1000);
    assert_eq!(Case { nodes, ..Case::default() }.status().version.unwrap().current, "x".repeat(64));
}

#[test]
fn after_a_restart_the_failing_checks_are_named_beside_the_restart() {
    let mut nodes = nodes();
    let report = nodes[1].report.as_mut().unwrap();
    (report.ready, report.failing_checks) = (false, vec!["joined".into(), "lease".into()]);
    nodes[1].problem = Some(stuck(Cause::Restarted, "was restarted and is not ready yet: exit code 137 (OOMKilled)"));
    (nodes[2].report, nodes[2].problem) = (None, nodes[1].problem.clone());
    let status = Case { nodes, ..Case::default() }.status();
    assert_eq!(
        status.conditions[0].message,
        "1 of 3 nodes are ready; mosaic-1 fails readiness checks: joined, lease; it was restarted and is not ready \
         yet: exit code 137 (OOMKilled); mosaic-2 does not answer; it was restarted and is not ready yet: exit code 137 \
         (OOMKilled)"
    );
}

#[test]
fn nodes_that_only_the_operator_does_not_reach_are_not_called_lost() {
    let mut nodes = nodes();
    nodes[1].report = None;
    nodes[2].report = None;
    let one_answers = Case { nodes: nodes.clone(), ..Case::default() }.status();
    nodes[0].report = None;
    let none_answers = Case { nodes: nodes.clone(), ..Case::default() }.status();
    for status in [&one_answers, &none_answers] {
        for (type_, wanted) in [("Available", "Unknown"), ("QuorumHealthy", "Unknown"), ("Degraded", "True")] {
            let condition = status.conditions.iter().find(|one| one.type_ == type_).unwrap();
            let found = (condition.status.as_str(), condition.reason.as_str());
            assert_eq!(found, (wanted, "OperatorCannotReachNodes"), "{type_}");
            assert!(condition.message.contains("mosaic-1, mosaic-2 do not answer the operator on TCP port 7884"));
            assert!(condition.message.contains("NetworkPolicy"), "{}", condition.message);
        }
        assert_eq!(status.quorum.as_ref().unwrap().state, "Unknown");
        assert!(table(status).contains(&"Progressing=False/OperatorCannotReachNodes".to_owned()));
    }
    assert!(none_answers.conditions[0].message.contains("mosaic-1 does not answer the operator, although the kubelet"));

    nodes[0].problem = Some(problem::of_former_cluster("floor", "mosaic"));
    let former = Case { nodes: nodes.clone(), ..Case::default() }.status();
    let degraded = former.conditions.iter().find(|one| one.type_ == "Degraded").unwrap();
    let command = format!("kubectl delete pod -n floor -l {}", build::selector_text("mosaic"));
    assert!(degraded.message.ends_with(&command), "{}", degraded.message);
    let phase = Phase::Forming { waiting: "waiting".into() };
    let forming = Case { nodes: nodes.clone(), phase, ..Case::default() }.status();
    assert_eq!(status_of(&forming.conditions, "Degraded"), Some("True"), "the new cluster is never formed by itself");

    nodes[0].problem = None;
    for node in &mut nodes {
        node.pod.as_mut().unwrap().ready = false;
    }
    let lost = Case { nodes, ..Case::default() }.status();
    assert!(
        table(&lost).contains(&"QuorumHealthy=False/QuorumLost".to_owned()),
        "the kubelet does not find them ready"
    );
    assert!(table(&lost).contains(&"Available=False/NotServing".to_owned()));
}

#[test]
fn one_node_that_the_operator_does_not_reach_leaves_the_majority_healthy() {
    let mut nodes = nodes();
    nodes[2].report = None;
    let status = Case { nodes, ..Case::default() }.status();
    assert!(table(&status).contains(&"QuorumHealthy=True/Quorum".to_owned()));
    assert!(table(&status).contains(&"Available=True/Serving".to_owned()));
}

#[test]
fn anonymous_clients_that_may_use_every_topic_are_told() {
    let is_open = |user: &str, effect: &str, topic: &str| {
        let rule = serde_json::json!({"effect": effect, "actions": ["Publish"], "topics": [topic]});
        let user = serde_json::json!({"name": user, "verifiers": [], "rules": [rule]});
        let document = serde_json::json!({"format": FORMAT, "revision": 7, "users": [user]});
        access::is_open_to_all(&serde_json::from_value(document).unwrap())
    };
    assert!(is_open("", "Allow", "#"));
    assert!(!is_open("worker", "Allow", "#") && !is_open("", "Deny", "#") && !is_open("", "Allow", "a/#"));
}
