//! Finds out why the broker of a pod does not run, for condition messages.
//!
//! Part of step *poll nodes* of a pass. Pure, except for [`explain_missing`], which reads Events. The cause is known to
//! the kubelet, the scheduler or the StatefulSet controller; this module brings it into the conditions of the cluster.
//!
//! The message of a container that has ended is the end of its log. Clients choose texts in it, so a text alone decides no cause.

use covey_contract::names::{DAMAGED_DISK, EXIT_DAMAGED_DISK, EXIT_OUTDATED_DISK, OUTDATED_DISK};
use covey_crds::condition::reason;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerState, ContainerStateTerminated, ContainerStatus, Event, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::build::{BROKER, selector_text};
use super::nodes::Node;

/// Maximum number of characters quoted from a message: a condition has 1,024, and five nodes may have a problem each.
const QUOTED: usize = 240;
/// Waiting reasons of a container whose image cannot be pulled.
const PULL_REASONS: [&str; 6] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
    "ErrImageNeverPull",
    "ImageInspectError",
    "RegistryUnavailable",
];

/// Why a broker does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The image cannot be pulled.
    ImagePull,
    /// The container cannot be created or started from its image.
    ContainerCreate,
    /// The broker exits soon after each start, and the kubelet delays the next start.
    CrashLoop,
    /// The broker does not know a field of its configuration: its version is older than the operator's.
    OldVersion,
    /// The broker exited and runs again; it is not ready yet.
    Restarted,
    /// No machine fits the pod.
    Unschedulable,
    /// No machine fits the pod, because its volume was lost together with its machine.
    VolumeLost,
    /// The volume holds an older copy of the node's data, and the other brokers refuse it.
    DiskRolledBack,
    /// The log or the state store on the volume is damaged, and the broker refuses it.
    DiskDamaged,
    /// The broker runs for a former cluster of the same name, whose pods were left behind.
    FormerCluster,
    /// The StatefulSet controller cannot create the pod: an admission rule, an invalid template.
    NotCreated,
    /// The StatefulSet controller cannot create the pod, because a quota has no room for it.
    OverQuota,
}

impl Cause {
    /// Returns the reason for conditions.
    pub fn reason(self) -> &'static str {
        match self {
            Self::ImagePull => reason::IMAGE_PULL_FAILED,
            Self::ContainerCreate => reason::CONTAINER_START_FAILED,
            Self::CrashLoop => reason::CRASH_LOOP,
            Self::OldVersion => reason::VERSION_TOO_OLD,
            Self::Restarted => reason::STARTING,
            Self::Unschedulable => reason::UNSCHEDULABLE,
            Self::VolumeLost => reason::VOLUME_LOST,
            Self::DiskRolledBack => reason::DISK_ROLLED_BACK,
            Self::DiskDamaged => reason::DISK_DAMAGED,
            Self::FormerCluster => reason::OPERATOR_CANNOT_REACH_NODES,
            Self::NotCreated | Self::OverQuota => reason::POD_NOT_CREATED,
        }
    }
}

/// A problem that keeps a broker from running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub cause: Cause,
    /// A clause that follows the pod's name, such as `cannot pull image covey:9 (ErrImagePull)`.
    pub message: String,
}

impl Problem {
    /// Returns whether no broker runs in the pod, so that deleting the pod does not affect the cluster.
    pub fn is_stuck(&self) -> bool {
        !matches!(self.cause, Cause::Restarted | Cause::FormerCluster)
    }

    /// Returns whether the template itself is the likely cause, and not missing capacity or a quota.
    pub fn blames_template(&self) -> bool {
        matches!(self.cause, Cause::ImagePull | Cause::ContainerCreate | Cause::CrashLoop | Cause::OldVersion)
    }

    /// Returns whether the node needs another volume, whatever its template is.
    pub fn blames_volume(&self) -> bool {
        matches!(self.cause, Cause::VolumeLost | Cause::DiskRolledBack | Cause::DiskDamaged)
    }

    /// Returns whether the disk is damaged and names another cluster id than this one. Its broker cannot tell that.
    pub fn is_of_foreign_disk(&self, cluster_id: &str) -> bool {
        self.cause == Cause::DiskDamaged && !self.message.starts_with(&format!("has a {DAMAGED_DISK} {cluster_id}:"))
    }
}

/// Returns the problem that a pod's status shows. `None` if it shows none.
pub fn of_pod(pod: &Pod) -> Option<Problem> {
    let status = pod.status.as_ref()?;
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let is_ready = conditions.iter().any(|one| one.type_ == "Ready" && one.status == "True");
    if is_ready {
        return None;
    }
    let containers = status.container_statuses.as_deref().unwrap_or_default();
    let broker = containers.iter().find(|container| container.name == BROKER);
    let unscheduled = conditions.iter().find(|one| one.type_ == "PodScheduled" && one.status == "False");
    if let (Some(condition), None) = (unscheduled, broker) {
        let why = quote(condition.message.as_deref().unwrap_or("the scheduler gives no reason"));
        return Some(Problem { cause: Cause::Unschedulable, message: format!("cannot be scheduled: {why}") });
    }
    let broker = broker?;
    refused_disk(broker).or_else(|| of_container(broker)).or_else(|| {
        let first = status.init_container_statuses.as_deref().unwrap_or_default();
        first.iter().chain(containers).filter(|container| container.name != BROKER).find_map(of_other)
    })
}

/// Returns the problem of a container that the manifest adds to the pod.
fn of_other(container: &ContainerStatus) -> Option<Problem> {
    let ended = container.state.as_ref().and_then(|state| state.terminated.as_ref());
    // An init container that has done its work.
    if ended.is_some_and(|ended| ended.exit_code == 0) {
        return None;
    }
    let problem = of_container(container)?;
    let message = format!("has the container {}, which {}", container.name, problem.message);
    Some(Problem { message, ..problem })
}

fn of_container(container: &ContainerStatus) -> Option<Problem> {
    let waiting = container.state.as_ref().and_then(|state: &ContainerState| state.waiting.as_ref());
    let last = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    let ended = container.state.as_ref().and_then(|state| state.terminated.as_ref());
    // No further start can succeed, so the kubelet's delay of the next one is not awaited.
    if let Some(field) = ended.or(last).and_then(unknown_field) {
        let message = format!(
            "runs image {}, which does not know the field {field} of its configuration, because it is older than the \
             operator: take a later image, or remove the setting from the spec",
            container.image
        );
        return Some(Problem { cause: Cause::OldVersion, message });
    }
    let Some(waiting) = waiting else {
        let message = match (ended, last) {
            (Some(ended), _) => format!("stopped and is about to be restarted: {}", exit(ended)),
            (None, Some(last)) => format!("was restarted and is not ready yet: {}", exit(last)),
            (None, None) => return None,
        };
        return Some(Problem { cause: Cause::Restarted, message });
    };
    let reason = waiting.reason.as_deref().unwrap_or_default();
    let detail = waiting.message.as_deref().map(quote).unwrap_or_default();
    if PULL_REASONS.contains(&reason) {
        let message = format!("cannot pull image {} ({reason}: {detail})", container.image);
        Some(Problem { cause: Cause::ImagePull, message })
    } else if reason == "CrashLoopBackOff" {
        let why = last.map_or_else(|| detail.clone(), exit);
        let message = format!("stops after each start ({} restarts): {why}", container.restart_count);
        Some(Problem { cause: Cause::CrashLoop, message })
    } else if ["CreateContainerConfigError", "CreateContainerError", "RunContainerError"].contains(&reason) {
        Some(Problem {
            cause: Cause::ContainerCreate,
            message: format!("cannot start its container ({reason}: {detail})"),
        })
    } else {
        None
    }
}

/// Returns the field that a broker did not know in its configuration file, from the end of its log. Brokers of version
/// 0.1.0 print the line of the file after the error.
fn unknown_field(ended: &ContainerStateTerminated) -> Option<String> {
    let mut lines = ended.message.as_deref().filter(|_| ended.exit_code == 1)?.lines();
    let error = lines.find_map(|line| line.strip_prefix("covey: failed to parse the configuration: "))?;
    let (_, field) = error.split_once("unknown field `")?;
    Some(quote(field.split_once('`')?.0))
}

/// Returns the problem of a broker that ended because of its disk. While it runs again it may have another one.
fn refused_disk(broker: &ContainerStatus) -> Option<Problem> {
    let state = broker.state.as_ref().filter(|state| state.running.is_none())?;
    let ended = state.terminated.as_ref().or_else(|| broker.last_state.as_ref()?.terminated.as_ref())?;
    outdated_disk(ended).or_else(|| damaged_disk(ended))
}

fn damaged_disk(ended: &ContainerStateTerminated) -> Option<Problem> {
    let log = ended.message.as_deref().filter(|_| ended.exit_code == i32::from(EXIT_DAMAGED_DISK))?;
    let error = log.lines().rev().find_map(|line| line.strip_prefix("covey: ")?.strip_prefix(DAMAGED_DISK))?;
    // The next sentence is the advice for a broker without an operator.
    let what = quote(error.split(". ").next()?);
    Some(Problem { cause: Cause::DiskDamaged, message: format!("has a {DAMAGED_DISK} {what}") })
}

fn outdated_disk(ended: &ContainerStateTerminated) -> Option<Problem> {
    let (_, how) =
        ended.message.as_deref().filter(|_| ended.exit_code == EXIT_OUTDATED_DISK)?.rsplit_once(OUTDATED_DISK)?;
    // The field of a log line ends with a quotation mark.
    let how = quote(how.strip_prefix(": ")?.split(['"', '\n']).next()?);
    Some(Problem { cause: Cause::DiskRolledBack, message: format!("has an outdated disk: {how}") })
}

/// Returns how a container ended: its exit code, the kubelet's reason, and the error that ends its log, or else its last
/// line.
fn exit(ended: &ContainerStateTerminated) -> String {
    let reason = ended.reason.as_deref().filter(|reason| *reason != "Error").map(|reason| format!(" ({reason})"));
    let lines = || ended.message.iter().flat_map(|text| text.lines().rev()).filter(|line| !line.trim().is_empty());
    let line = lines().find(|line| line.starts_with("covey: ")).or_else(|| lines().next());
    let line = line.map(|line| format!(": {}", quote(line))).unwrap_or_default();
    format!("exit code {}{}{line}", ended.exit_code, reason.unwrap_or_default())
}

/// Returns the problem of a broker that runs for a former cluster of the same name.
pub fn of_former_cluster(namespace: &str, name: &str) -> Problem {
    let message = format!(
        "runs for a former cluster of this name, and refuses this one; delete all pods at once, which serve their clients until \
         then: kubectl delete pod -n {namespace} -l {}",
        selector_text(name)
    );
    Problem { cause: Cause::FormerCluster, message }
}

/// Returns a text on one line, cut to at most [`QUOTED`] characters.
fn quote(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.chars().count() <= QUOTED {
        return line;
    }
    let cut: String = line.chars().take(QUOTED).collect();
    format!("{cut} ...")
}

/// Sets the problem of nodes that have no pod, from the Events of the StatefulSet. Does nothing while every pod exists.
/// A failure to read Events is only logged, so that the pass continues.
pub(crate) async fn explain_missing(client: &Client, stateful_set: Option<&StatefulSet>, nodes: &mut [Node]) {
    let Some(stateful_set) = stateful_set else { return };
    if nodes.iter().all(|node| node.pod.is_some()) {
        return;
    }
    let api: Api<Event> = Api::namespaced(client.clone(), &stateful_set.namespace().unwrap_or_default());
    let about = format!("involvedObject.uid={}", stateful_set.uid().unwrap_or_default());
    match api.list(&ListParams::default().fields(&about)).await {
        Ok(events) => {
            for node in nodes.iter_mut().filter(|node| node.pod.is_none()) {
                node.problem = of_missing(&node.name, &events.items);
            }
        }
        Err(error) => tracing::warn!(%error, "failed to read the events of a StatefulSet"),
    }
}

/// Returns the problem of a missing pod, if the newest attempt to create it or its claim failed.
fn of_missing(pod: &str, events: &[Event]) -> Option<Problem> {
    // `Create Pod NAME in ...` or `create Claim CLAIM for Pod NAME in ...`: the case of the verb depends on the version.
    let attempt = format!(" Pod {pod} in StatefulSet ");
    let attempts = events.iter().filter(|event| event.message.as_deref().is_some_and(|text| text.contains(&attempt)));
    let newest = attempts.max_by_key(|event| event.last_timestamp.as_ref().map(|time| time.0))?;
    let failed = newest.reason.as_deref() == Some("FailedCreate");
    let text = newest.message.as_deref().unwrap_or_default();
    let why = quote(text.split_once("failed error: ").map_or(text, |(_, why)| why));
    let cause = if why.contains("exceeded quota") { Cause::OverQuota } else { Cause::NotCreated };
    failed.then(|| Problem { cause, message: format!("cannot be created: {why}") })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[expect(clippy::needless_pass_by_value, reason = "the cases read better without references")]
    fn pod(status: Value) -> Option<Problem> {
        of_pod(&serde_json::from_value(json!({"metadata": {"name": "mosaic-2"}, "status": status})).unwrap())
    }

    #[expect(clippy::needless_pass_by_value, reason = "the cases read better without references")]
    fn container(state: Value, last: Value, restarts: u32) -> Option<Problem> {
        pod(json!({
            "conditions": [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": "False"}],
            "containerStatuses": [{"name": "broker", "image": "covey:9", "imageID": "", "ready": false,
                "restartCount": restarts, "state": state, "lastState": last}]
        }))
    }

    #[test]
    fn a_pull_error_names_image_and_answer() {
        let state = json!({"waiting": {"reason": "ErrImagePull", "message": "not found:\n  covey:9"}});
        let problem = container(state, json!({}), 0).unwrap();
        assert_eq!(problem.cause, Cause::ImagePull);
        assert_eq!(problem.message, "cannot pull image covey:9 (ErrImagePull: not found: covey:9)");
        assert!(problem.is_stuck() && problem.blames_template());
    }

    #[test]
    fn a_crash_loop_names_exit_code_and_last_log_line() {
        let last = json!({"terminated": {"exitCode": 2, "reason": "Error", "message": "one\nfailed to lock\n\n"}});
        let problem = container(json!({"waiting": {"reason": "CrashLoopBackOff"}}), last, 4).unwrap();
        assert_eq!(problem.cause, Cause::CrashLoop);
        assert_eq!(problem.message, "stops after each start (4 restarts): exit code 2: failed to lock");
        let last = json!({"terminated": {"exitCode": 1, "message": "one\ncovey: no YAML\n 2 | a: b: c\n   |     ^\n"}});
        let problem = container(json!({"waiting": {"reason": "CrashLoopBackOff"}}), last, 1).unwrap();
        assert!(problem.message.ends_with("exit code 1: covey: no YAML"), "{}", problem.message);
    }

    #[test]
    fn a_broker_older_than_the_operator_names_the_field_that_it_does_not_know() {
        let file = "cluster: {name: prod, uid: u-1, replicas: 3}\nmqtt: {farAhead: 1}\n";
        let error = covey_contract::config::Config::parse(file).unwrap_err();
        // Version 0.1.0 prints the line of the file too.
        let earlier = "failed to parse the configuration: error: line 2 column 8: unknown field `farAhead`, expected one of \
            `maxConnections`\n --> <input>:2:8\n  |\n2 | mqtt: {farAhead: 1}\n  |        ^ unknown field `farAhead`";
        for text in [error.to_string(), earlier.to_owned()] {
            let ended = json!({"terminated": {"exitCode": 1, "message": format!("one\ncovey: {text}\n")}});
            for (state, last) in [
                (json!({"waiting": {"reason": "CrashLoopBackOff"}}), ended.clone()),
                (ended.clone(), json!({})),
                (json!({"running": {}}), ended.clone()),
            ] {
                let problem = container(state, last, 1).unwrap();
                assert_eq!(problem.cause, Cause::OldVersion);
                let start = "runs image covey:9, which does not know the field farAhead of its configuration";
                assert!(problem.message.starts_with(start), "{}", problem.message);
                assert!(problem.is_stuck() && problem.blames_template());
            }
        }
    }

    #[test]
    fn a_broker_with_an_outdated_disk_says_how_the_others_know() {
        let line =
            format!(r#"{{"level":"ERROR","reason":"{OUTDATED_DISK}: its log ends at byte 9","target":"covey"}}"#);
        let last = json!({"terminated": {"exitCode": EXIT_OUTDATED_DISK, "message": format!("one\n{line}\ntwo\n")}});
        for (state, last) in
            [(json!({"waiting": {"reason": "CrashLoopBackOff"}}), last.clone()), (last.clone(), json!({}))]
        {
            let problem = container(state, last, 1).unwrap();
            assert_eq!(problem.cause, Cause::DiskRolledBack);
            assert_eq!(problem.message, "has an outdated disk: its log ends at byte 9");
            assert!(problem.is_stuck() && !problem.blames_template());
        }
        let again = container(json!({"running": {}}), last, 1).unwrap();
        assert_eq!(again.cause, Cause::Restarted, "the right disk may have been put back");
    }

    #[test]
    fn a_disk_is_damaged_only_by_the_exit_code_and_the_error_of_a_broker() {
        let problem = |code: u8, message: &str| {
            let last = json!({"terminated": {"exitCode": code, "message": message}});
            container(json!({"waiting": {"reason": "CrashLoopBackOff"}}), last, 1).unwrap()
        };
        let log =
            "one\ncovey: damaged disk of cluster c1: 1.seg is missing. This disk counts as lost: move it aside\ntwo\n";
        let message = "has a damaged disk of cluster c1: 1.seg is missing".to_owned();
        assert_eq!(problem(EXIT_DAMAGED_DISK, log), Problem { cause: Cause::DiskDamaged, message });
        assert_eq!(problem(1, log).cause, Cause::CrashLoop);
        assert_eq!(problem(EXIT_DAMAGED_DISK, "the error of another program").cause, Cause::CrashLoop);
    }

    #[test]
    fn a_client_id_in_the_log_of_a_crashed_broker_decides_no_cause() {
        let unknown = "covey: failed to parse the configuration: unknown field `x`";
        for client_id in [format!("{OUTDATED_DISK}: x"), unknown.to_owned()] {
            for code in [1, 137] {
                let message = format!("INFO connection{{client_id={client_id:?}}}: connection refused\n");
                let last = json!({"terminated": {"exitCode": code, "message": message}});
                let problem = container(json!({"waiting": {"reason": "CrashLoopBackOff"}}), last, 1).unwrap();
                assert_eq!(problem.cause, Cause::CrashLoop, "{message}");
            }
        }
    }

    #[test]
    fn a_broker_that_was_killed_for_memory_and_runs_again_is_not_stuck() {
        let last = json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}});
        let problem = container(json!({"running": {}}), last, 1).unwrap();
        assert_eq!(problem.message, "was restarted and is not ready yet: exit code 137 (OOMKilled)");
        assert!(!problem.is_stuck() && !problem.blames_template());
    }

    #[test]
    fn an_unschedulable_pod_quotes_the_scheduler() {
        let message = "0/3 nodes are available: 3 Insufficient cpu.";
        let problem = pod(json!({"conditions": [
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
        ]}))
        .unwrap();
        assert_eq!(problem.message, format!("cannot be scheduled: {message}"));
        assert!(problem.is_stuck() && !problem.blames_template());
    }

    #[test]
    fn a_container_that_the_manifest_adds_is_named() {
        let of = |name: &str, state: Value| json!({"name": name, "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": state});
        let starting = of("broker", json!({"waiting": {"reason": "PodInitializing"}}));
        let with = |first: Value| pod(json!({"initContainerStatuses": [first], "containerStatuses": [starting]}));
        let failed = with(of("fetch", json!({"waiting": {"reason": "ErrImagePull", "message": "no"}}))).unwrap();
        assert_eq!(failed.message, "has the container fetch, which cannot pull image i (ErrImagePull: no)");
        assert_eq!(with(of("fetch", json!({"terminated": {"exitCode": 0}}))), None, "it has done its work");
        let running = of("broker", json!({"running": {}}));
        let proxy = of("proxy", json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        let problem = pod(json!({"containerStatuses": [proxy, running]})).unwrap();
        assert!(problem.message.starts_with("has the container proxy, which stops after each start"), "{problem:?}");
    }

    #[test]
    fn a_pod_that_starts_or_is_ready_has_no_problem() {
        assert_eq!(container(json!({"waiting": {"reason": "ContainerCreating"}}), json!({}), 0), None);
        assert_eq!(container(json!({"running": {}}), json!({}), 0), None);
        let last = json!({"terminated": {"exitCode": 1}});
        let ready = json!({
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "broker", "image": "i", "imageID": "", "ready": true, "restartCount": 1,
                "state": {"running": {}}, "lastState": last}]
        });
        assert_eq!(pod(ready), None);
    }

    #[test]
    fn a_pod_that_cannot_be_created_quotes_the_newest_event_about_it() {
        let event = |reason: &str, text: &str, time: &str| -> Event {
            serde_json::from_value(json!({"metadata": {}, "involvedObject": {}, "reason": reason, "message": text,
                "lastTimestamp": time}))
            .unwrap()
        };
        let refused = "Create Pod mosaic-2 in StatefulSet mosaic failed error: pods \"mosaic-2\" is forbidden: exceeded quota: small";
        let events = [
            event("SuccessfulCreate", "create Pod mosaic-2 in StatefulSet mosaic successful", "2026-01-01T00:00:00Z"),
            event("FailedCreate", refused, "2026-01-01T00:00:09Z"),
            event("SuccessfulCreate", "create Pod mosaic-20 in StatefulSet mosaic successful", "2026-01-01T00:01:00Z"),
        ];
        let problem = of_missing("mosaic-2", &events).unwrap();
        assert_eq!(problem.message, "cannot be created: pods \"mosaic-2\" is forbidden: exceeded quota: small");
        assert_eq!(problem.cause, Cause::OverQuota);
        assert_eq!(of_missing("mosaic-2", &events[..1]), None, "an earlier success is no problem");
        assert_eq!(of_missing("mosaic-20", &events), None, "another pod's name begins alike");
    }

    #[test]
    fn a_foreign_text_is_cut_and_put_on_one_line() {
        let long = format!("a\n{}", "b".repeat(1000));
        assert_eq!(quote(&long).chars().count(), QUOTED + 4);
        assert!(!quote(&long).contains('\n'));
    }
}
