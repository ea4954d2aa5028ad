//! The next step of a rollout, by the state of the nodes.

use covey_contract::proto::{ListenerCertificate, StatusReply};

use super::super::node_samples::{NOW, at, empty_disk, fail, growing, node, nodes};
use super::*;

const TERMS: Terms = Terms { is_formed: true, min_ready: SignedDuration::from_secs(10), postponement: None };

fn decide(nodes: &[Node]) -> Step {
    next(nodes, Some("new"), &TERMS, at(NOW))
}

fn replaced(nodes: &[Node]) -> Option<(u32, bool)> {
    match decide(nodes) {
        Step::Replace { ordinal, serving, .. } => Some((ordinal, serving)),
        _ => None,
    }
}

fn waits(nodes: &[Node]) -> bool {
    matches!(decide(nodes), Step::Wait { .. })
}

fn stops(nodes: &[Node]) -> bool {
    matches!(decide(nodes), Step::Stopped { .. })
}

const STUCK: [Cause; 4] = [Cause::ImagePull, Cause::ContainerCreate, Cause::CrashLoop, Cause::Unschedulable];

#[test]
fn nothing_happens_when_every_pod_is_current() {
    assert_eq!(decide(&nodes(["new", "new", "new"])), Step::Idle);
    assert!(matches!(next(&nodes(["new", "new", "new"]), None, &TERMS, at(NOW)), Step::Wait { .. }));
}

#[test]
fn a_rollout_is_under_way_while_pods_of_both_templates_exist() {
    let expected = [(["old", "old", "old"], false), (["old", "new", "old"], true), (["new", "new", "new"], false)];
    for (revisions, is_under_way) in expected {
        assert_eq!(super::is_under_way(&nodes(revisions), "new"), is_under_way, "{revisions:?}");
    }
}

#[test]
fn the_meta_leader_goes_last() {
    assert_eq!(replaced(&nodes(["old", "old", "old"])), Some((1, true)));
    assert_eq!(replaced(&nodes(["old", "new", "old"])), Some((0, true)));
    assert_eq!(replaced(&nodes(["new", "new", "old"])), Some((2, true)));
}

#[test]
fn one_pod_at_a_time() {
    let mut nodes = nodes(["old", "old", "old"]);
    nodes[1].pod = None;
    assert!(waits(&nodes));
    nodes[1] = node(1, "new");
    nodes[1].pod.as_mut().unwrap().terminating = true;
    assert!(waits(&nodes));
}

#[test]
fn the_next_pod_waits_for_readiness_and_for_every_voter() {
    let mut unready = nodes(["old", "new", "old"]);
    unready[1].report.as_mut().unwrap().ready = false;
    assert!(waits(&unready));
    let mut behind = nodes(["old", "new", "old"]);
    behind[0].report.as_mut().unwrap().groups_out_of_sync = 1;
    assert!(waits(&behind));
    let mut leaderless = nodes(["old", "new", "old"]);
    leaderless[0].report.as_mut().unwrap().groups[0].has_leader = false;
    assert!(waits(&leaderless));
    let mut silent = nodes(["old", "new", "old"]);
    silent[2].report = None;
    assert!(waits(&silent));
}

#[test]
fn a_new_template_that_does_not_start_stops_the_rollout_with_its_cause() {
    for cause in STUCK {
        let mut nodes = nodes(["old", "new", "old"]);
        fail(&mut nodes[1], 1, Some(cause));
        let Step::Stopped { reason } = decide(&nodes) else { panic!("{cause:?} does not stop") };
        assert_eq!(
            reason,
            format!(
                "mosaic-1 runs the new template and has the problem {cause:?}; mosaic-0, mosaic-2 keep the earlier one \
                 until the cause is corrected"
            )
        );
    }
}

#[test]
fn a_pod_that_cannot_be_created_stops_the_rollout_with_its_cause() {
    let mut nodes = nodes(["old", "old", "old"]);
    nodes[2].pod = None;
    for cause in [Cause::NotCreated, Cause::OverQuota] {
        nodes[2].problem = Some(Problem { cause, message: "is refused".into() });
        assert!(stops(&nodes), "{cause:?}");
    }
}

#[test]
fn what_was_wrong_with_a_pod_that_is_stopping_does_not_stop_the_rollout() {
    let mut nodes = nodes(["old", "old", "old"]);
    nodes[1].pod.as_mut().unwrap().terminating = true;
    nodes[1].problem = Some(Problem { cause: Cause::Restarted, message: "was restarted".into() });
    assert!(waits(&nodes));
}

#[test]
fn while_a_pod_of_the_new_template_answers_and_is_not_ready_a_crash_of_another_is_waited_for() {
    let mut nodes = nodes(["old", "old", "new"]);
    nodes[2].pod.as_mut().unwrap().ready = false;
    nodes[2].report.as_mut().unwrap().ready = false;
    fail(&mut nodes[1], 10, Some(Cause::CrashLoop));
    assert!(waits(&nodes));
    fail(&mut nodes[1], 61, Some(Cause::CrashLoop));
    assert_eq!(replaced(&nodes), Some((1, false)));
}

#[test]
fn a_pod_that_stays_unready_is_kept_while_another_lacks_entries_that_it_may_have() {
    let mut nodes = nodes(["old", "old", "old"]);
    fail(&mut nodes[0], 61, None);
    let report = nodes[1].report.as_mut().unwrap();
    (report.groups_out_of_sync, report.voters_behind) = (1, vec!["n0".into()]);
    assert_eq!(replaced(&nodes), Some((0, false)));
    nodes[1].report.as_mut().unwrap().voters_behind.push("n2".into());
    assert!(waits(&nodes));
}

#[test]
fn a_pod_that_stays_unready_is_kept_while_it_leads_a_group_whose_other_voters_lack_entries() {
    for (changing, out_of_sync, expected) in [(1, 0, None), (0, 1, None), (0, 0, Some((0, false)))] {
        let mut nodes = growing(3, "old");
        let report = nodes[0].report.clone().unwrap();
        fail(&mut nodes[0], 61, None);
        let report = StatusReply { groups_changing: changing, groups_out_of_sync: out_of_sync, ..report };
        nodes[0].report = Some(report.clone());
        assert_eq!(replaced(&nodes), expected, "{changing} changing, {out_of_sync} out of sync");
        nodes[0].report = Some(StatusReply { groups_led: 0, ..report });
        assert_eq!(replaced(&nodes), Some((0, false)), "it is cut off, and the others have elected its successor");
    }
}

#[test]
fn no_pod_is_replaced_while_no_node_reports_on_the_voters_of_a_group() {
    let mut nodes = nodes(["old", "old", "old"]);
    nodes[0].report.as_mut().unwrap().groups_led = 0;
    assert!(waits(&nodes));
}

#[test]
fn a_retiring_member_with_an_empty_disk_does_not_hold_up_the_replacement_of_another() {
    for (size, expected) in [(3, Some((1, false))), (5, None)] {
        let mut nodes = nodes(["old"; 5]);
        for node in &mut nodes {
            node.report.as_mut().unwrap().cluster_size = size;
        }
        empty_disk(&mut nodes[4]);
        fail(&mut nodes[1], 61, None);
        assert_eq!(replaced(&nodes), expected, "{size}");
    }
}

#[test]
fn a_new_node_for_which_a_quota_has_no_room_does_not_hold_up_the_members() {
    let mut nodes = nodes(["old", "old", "old"]);
    let mut newcomer = node(3, "new");
    (newcomer.pod, newcomer.report) = (None, None);
    nodes.push(newcomer);
    assert!(waits(&nodes), "its pod is about to be created with the new template, and proves it");
    let problem = |cause| Some(Problem { cause, message: "is refused".into() });
    nodes[3].problem = problem(Cause::OverQuota);
    assert_eq!(replaced(&nodes), Some((1, true)));
    nodes[3].problem = problem(Cause::NotCreated);
    assert!(stops(&nodes), "an admission rule refuses the new template");
    nodes[3].problem = problem(Cause::OverQuota);
    nodes[2].pod = None;
    assert!(waits(&nodes), "a member is missing");
}

#[test]
fn while_the_new_template_fails_no_other_pod_is_touched_whatever_happens_to_it() {
    for cause in STUCK {
        // Seconds that the pod of the earlier template has been unready, and why: a kill, a fence, a crash loop.
        for (seconds, other) in [(1, Some(Cause::Restarted)), (600, None), (600, Some(Cause::CrashLoop))] {
            let mut nodes = nodes(["old", "old", "new"]);
            fail(&mut nodes[2], 5, Some(cause));
            fail(&mut nodes[0], seconds, other);
            assert!(stops(&nodes), "{cause:?}, {other:?}");
            fail(&mut nodes[1], seconds, other);
            assert!(stops(&nodes), "{cause:?}, {other:?}, both");
        }
    }
}

#[test]
fn a_new_template_whose_broker_starts_and_never_answers_stops_the_rollout_after_a_minute() {
    let mut nodes = nodes(["old", "old", "new"]);
    fail(&mut nodes[2], 59, None);
    assert!(waits(&nodes));
    fail(&mut nodes[2], 61, None);
    assert!(stops(&nodes));
}

#[test]
fn a_corrected_template_replaces_the_failed_pod_first_and_ungated() {
    for cause in STUCK {
        let mut nodes = nodes(["old", "old", "broken"]);
        fail(&mut nodes[2], 300, Some(cause));
        assert_eq!(replaced(&nodes), Some((2, false)), "{cause:?}");
        fail(&mut nodes[0], 1, Some(Cause::Restarted));
        assert_eq!(
            replaced(&nodes),
            Some((2, false)),
            "{cause:?}: it serves nothing, whatever the state of the others"
        );
    }
}

#[test]
fn a_cluster_whose_every_pod_is_broken_heals_pod_by_pod_once_the_template_is_corrected() {
    let mut nodes = nodes(["broken", "broken", "broken"]);
    for node in &mut nodes {
        fail(node, 300, Some(Cause::ImagePull));
    }
    assert_eq!(replaced(&nodes), Some((0, false)));
    nodes[0].pod.as_mut().unwrap().revision = Some("new".into());
    nodes[0].problem = None;
    assert!(stops(&nodes), "the first one must start before the second is replaced");
    // It answers, but is not ready because there is no majority.
    nodes[0].report = Some(StatusReply { ordinal: 0, ..StatusReply::default() });
    assert_eq!(replaced(&nodes), Some((1, false)));
}

#[test]
fn a_pod_that_is_unready_for_a_moment_is_waited_for() {
    let mut nodes = nodes(["old", "old", "old"]);
    fail(&mut nodes[0], 2, Some(Cause::Restarted));
    assert!(waits(&nodes));
}

#[test]
fn a_pod_that_stays_unready_is_replaced_while_the_others_are_a_majority() {
    let mut nodes = nodes(["old", "old", "old"]);
    fail(&mut nodes[0], 61, None);
    assert_eq!(replaced(&nodes), Some((0, false)));
    fail(&mut nodes[1], 61, None);
    assert!(waits(&nodes), "all are cut off: none is replaced before the others are back");
}

#[test]
fn pods_whose_sidecars_fail_are_replaced_one_after_the_other_while_their_brokers_are_in_sync() {
    let with_failing_sidecars = |revisions: [&str; 3], failing: &[usize]| {
        let mut nodes = nodes(revisions);
        for ordinal in failing {
            let report = nodes[*ordinal].report.clone();
            fail(&mut nodes[*ordinal], 61, None);
            nodes[*ordinal].report = report;
            nodes[*ordinal].pod.as_mut().unwrap().has_unready_container = true;
        }
        nodes
    };
    assert_eq!(replaced(&with_failing_sidecars(["old", "old", "old"], &[0, 1, 2])), Some((1, false)));
    assert!(waits(&with_failing_sidecars(["old", "new", "old"], &[0, 1, 2])), "the new sidecar fails too");
    let second = with_failing_sidecars(["old", "new", "old"], &[0, 2]);
    assert_eq!(replaced(&second), Some((0, false)));
    let obstacles: [fn(&mut [Node]); 4] = [
        |nodes| nodes[0].report.as_mut().unwrap().groups_out_of_sync = 1,
        |nodes| nodes[2].report.as_mut().unwrap().ready = false,
        |nodes| nodes[1].pod.as_mut().unwrap().ready_since = Some(at(NOW - 9)),
        |nodes| nodes[2].pod.as_mut().unwrap().has_unready_container = false,
    ];
    for (number, obstacle) in obstacles.into_iter().enumerate() {
        let mut nodes = second.clone();
        obstacle(&mut nodes);
        assert!(waits(&nodes), "obstacle {number}");
    }
}

#[test]
fn a_pod_of_the_new_template_must_stay_ready_before_the_next_one_goes() {
    let mut nodes = nodes(["old", "new", "old"]);
    nodes[1].pod.as_mut().unwrap().ready_since = Some(at(NOW - 9));
    let Step::Wait { reason } = decide(&nodes) else { panic!("it has been ready for 9 s only") };
    assert_eq!(reason, "mosaic-1 must be ready for 10 s before the next pod is evicted");
    nodes[1].pod.as_mut().unwrap().ready_since = Some(at(NOW - 10));
    assert_eq!(replaced(&nodes), Some((0, true)));
    nodes[0].pod.as_mut().unwrap().ready_since = Some(at(NOW - 1));
    assert_eq!(replaced(&nodes), Some((0, true)), "how long a pod of the earlier template is ready says nothing");
}

#[test]
fn only_pods_that_run_their_broker_are_postponed() {
    let approval = Postponement::Approval { revision: "new".into() };
    let terms = Terms { postponement: Some(approval.clone()), ..TERMS };
    let decide = |nodes: &[Node]| next(nodes, Some("new"), &terms, at(NOW));
    let mut nodes = nodes(["old", "old", "old"]);
    assert_eq!(decide(&nodes), Step::Postponed(approval.clone()));
    fail(&mut nodes[0], 61, None);
    assert_eq!(decide(&nodes), Step::Postponed(approval), "it may serve again with its own template");
    fail(&mut nodes[0], 61, Some(Cause::CrashLoop));
    assert!(matches!(decide(&nodes), Step::Replace { ordinal: 0, .. }), "it serves nothing");
    assert_eq!(decide(&[node(0, "new")]), Step::Idle);
}

#[test]
fn before_the_cluster_is_formed_a_template_that_hangs_is_replaced_after_its_correction() {
    let mut nodes = nodes(["broken", "broken", "broken"]);
    for node in &mut nodes {
        fail(node, 61, None);
    }
    assert!(waits(&nodes), "a formed cluster may only be out of reach");
    let step = next(&nodes, Some("new"), &Terms { is_formed: false, ..TERMS }, at(NOW));
    assert!(matches!(step, Step::Replace { ordinal: 0, serving: false, .. }), "{step:?}");
}

#[test]
fn the_only_pod_of_a_cluster_of_one_is_replaced_although_it_is_not_ready() {
    let mut nodes = nodes(["old"]);
    fail(&mut nodes[0], 61, None);
    assert_eq!(replaced(&nodes), Some((0, false)));
}

#[test]
fn a_growing_cluster_rolls_its_members_although_newcomers_are_not_ready() {
    let mut nodes = nodes(["old", "old", "old"]);
    for ordinal in [3, 4] {
        let mut newcomer = node(ordinal, "new");
        fail(&mut newcomer, 300, None);
        newcomer.report = Some(StatusReply { ordinal, ..StatusReply::default() });
        nodes.push(newcomer);
    }
    assert_eq!(replaced(&nodes), Some((1, true)));
    fail(&mut nodes[4], 300, Some(Cause::Unschedulable));
    assert_eq!(replaced(&nodes), Some((1, true)), "an unschedulable new node is not caused by the template");
    fail(&mut nodes[4], 300, Some(Cause::ImagePull));
    assert!(stops(&nodes), "an image that cannot be pulled is");
}

#[test]
fn the_only_member_is_replaced_once_the_new_nodes_have_its_data() {
    let mut nodes = growing(1, "old");
    assert!(waits(&nodes));
    for newcomer in &mut nodes[1..] {
        fail(newcomer, 1, Some(Cause::Unschedulable));
    }
    assert_eq!(decide(&nodes), Step::Postponed(Postponement::OnlyVoter { pod: "mosaic-0".into() }));
    let mut joined = growing(3, "old");
    assert_eq!(replaced(&joined), Some((0, true)));
    joined[0].report.as_mut().unwrap().groups_changing = 1;
    assert!(waits(&joined), "they are members and vote in no group yet");
}

#[test]
fn a_member_of_five_that_finds_no_place_with_the_new_template_stops_the_rollout() {
    let mut nodes = nodes(["old", "old", "old", "old", "new"]);
    fail(&mut nodes[4], 1, Some(Cause::Unschedulable));
    assert!(stops(&nodes));
}

#[test]
fn a_volume_that_is_lost_during_a_rollout_is_not_blamed_on_the_template() {
    let mut nodes = nodes(["old", "new", "old"]);
    fail(&mut nodes[1], 300, Some(Cause::VolumeLost));
    assert!(waits(&nodes));
}

#[test]
fn a_silent_newcomer_with_an_earlier_template_is_replaced_without_moving_leaders() {
    let mut nodes = nodes(["new", "new", "new", "new", "old"]);
    for node in &mut nodes {
        node.report.as_mut().unwrap().members.retain(|member| member.ordinal < 4);
    }
    fail(&mut nodes[4], 300, None);
    assert_eq!(replaced(&nodes), Some((4, false)));
}

#[test]
fn a_new_pod_without_the_certificate_that_earlier_ones_present_stops_the_rollout() {
    for (earlier, new, is_stopped) in [("ab", "", true), ("ab", "cd", false), ("", "", false)] {
        let mut nodes = nodes(["old", "old", "new"]);
        for (node, sha256) in nodes.iter_mut().zip([earlier, earlier, new]) {
            let certificate = ListenerCertificate {
                listener: "mqtts".into(),
                sha256: sha256.into(),
                ..ListenerCertificate::default()
            };
            node.report.as_mut().unwrap().listener_certificates = vec![certificate];
        }
        assert_eq!(stops(&nodes), is_stopped, "{earlier:?}, {new:?}");
    }
}

#[test]
fn a_new_pod_without_the_certificate_of_a_listener_that_gets_tls_stops_the_rollout() {
    let mut nodes = nodes(["old", "old", "new"]);
    let lacking = ListenerCertificate { listener: "mqtt".into(), ..ListenerCertificate::default() };
    nodes[2].report.as_mut().unwrap().listener_certificates = vec![lacking];
    assert!(stops(&nodes));
}
