//! Last step of a pass: status of the cluster, its users and `MqttAcl`s, Events and metrics.

use std::time::Duration;

use covey_crds::condition::{self, reason};
use covey_crds::{MqttAcl, MqttAclStatus, MqttCluster, MqttClusterStatus, MqttUser};
use futures::StreamExt as _;
use jiff::Timestamp;
use kube::ResourceExt as _;
use kube::runtime::events::EventType;
use tokio::time::Instant;

use super::super::access;
use super::super::acls;
use super::super::alerting::Alerting;
use super::super::certificates;
use super::super::listeners;
use super::super::narrow;
use super::super::nodes::{self, Node};
use super::super::postponement::Postponement;
use super::super::rollout::Step;
use super::super::status::{self, Blocked, Phase};
use super::super::user_objects;
use super::{Applied, Error, Pass};
use crate::access::{Outcome, Projection};
use crate::conditions::{find, status_of};
use crate::context::{Context, Memory};
use crate::metrics::ClusterFacts;
use crate::user;

/// Minimum time between two writes of a status in which only counts differ.
const STATUS_EVERY: Duration = Duration::from_secs(10);
const USERS_EVERY: Duration = Duration::from_secs(30);
/// Minimum time between two Events about access revisions.
const REVISIONS_EVERY: Duration = Duration::from_mins(1);
/// Time in which a pass begins to write the status of users.
const USERS_TIME: Duration = Duration::from_secs(1);
/// Users whose status is written at the same time.
const USER_WRITES: usize = 8;

impl Pass<'_> {
    /// Writes the status of cluster and users if they differ, publishes Events, and updates the metrics.
    ///
    /// # Errors
    /// If the status of the cluster cannot be written. A user's status is written again by the next pass.
    pub(super) async fn report(
        &mut self,
        nodes: &[Node],
        access: &access::ProjectedAccess,
        applied: &Applied,
        phase: &Phase,
        step: &Step,
        memory: &mut Memory,
    ) -> Result<(), Error> {
        let now = Timestamp::now();
        let revision = self.template_revision(applied);
        let terms = self.terms(revision.as_deref());
        let rolls = terms.is_formed && self.not_applied_because().is_none();
        let others = || self.context.fleet.held_up_by(&self.key()).map(|others| Postponement::Fleet { others });
        let postponement = terms.postponement.or_else(others).filter(|_| rolls);
        let last_rollout = self.last_rollout(nodes, step, memory).await;
        let service = self.inputs.client_service.as_ref();
        let has_proxy = listeners::leads_to_proxy(&self.basics.name, service);
        let wanted = status::build(&status::Observed {
            cluster: &self.inputs.cluster,
            paused: self.basics.paused,
            blocked: self.validated.as_ref().err(),
            nodes,
            phase,
            step,
            scale: &self.scale,
            growth: self.growth.as_ref(),
            postponement: postponement.as_ref(),
            last_rollout,
            projection: Some(&access.projection),
            held: access.held.as_ref(),
            held_rules: access.held_rules.as_ref(),
            workload: applied.workload().cloned(),
            revision: revision.as_deref(),
            is_unseen: rolls && matches!(applied, Applied::NoWorkload)
                || revision.is_none() && self.awaits_controller(),
            size: self.basics.replicas,
            groups: self.basics.groups,
            pods: &self.inputs.pods,
            entrance: if has_proxy { &self.inputs.proxies } else { &self.inputs.pods },
            service,
            apply_error: applied.error().map(|error| (error.reason(), error.to_string())),
            alerts: memory.alerting.as_ref().map(Alerting::active),
            certificates: memory.certificates.as_ref(),
            now,
        });
        self.tell(applied, memory).await;
        self.tell_revision(&wanted, memory).await;
        self.tell_held(&wanted).await;
        self.measure(&wanted, nodes, &access.projection, applied, memory);
        self.report_acls(nodes, access, memory, now).await;
        self.report_users(nodes, access, memory, now).await;
        let due = memory.status_written.is_none_or(|at| at.elapsed() >= STATUS_EVERY);
        let before = self.inputs.cluster.status.as_ref();
        if before != Some(&wanted) && (due || status::is_urgent(before, &wanted)) {
            if let Err(blocked) = &self.validated
                && status::is_news(before, &wanted)
            {
                let Blocked { reason, message } = blocked;
                self.context.event(&self.about, EventType::Warning, reason, "Reconcile", message).await;
            }
            write(self.context, &mut self.inputs.cluster, wanted).await?;
            memory.status_written = Some(Instant::now());
        }
        Ok(())
    }

    /// Returns whether a StatefulSet without a known revision may have pods to replace: its controller has seen an earlier generation, or it
    /// was made again for a change that the status calls unfinished.
    fn awaits_controller(&self) -> bool {
        let seen = self.inputs.stateful_set.as_ref().and_then(|set| set.status.as_ref()?.observed_generation);
        let ready = self.inputs.cluster.status.as_ref().and_then(|status| find(&status.conditions, condition::READY));
        seen.is_some() || ready.is_some_and(|ready| ready.reason == reason::ROLLING)
    }

    /// Publishes an Event with the error of the children when it changes.
    async fn tell(&self, applied: &Applied, memory: &mut Memory) {
        let message = applied.error().map(ToString::to_string);
        if let (Some(error), Some(message)) = (applied.error(), &message)
            && memory.apply_error.as_ref() != Some(message)
        {
            self.context.event(&self.about, EventType::Warning, error.reason(), "Apply", message).await;
        }
        memory.apply_error = message;
    }

    /// Publishes an Event when every node enforces another access revision, at most once a minute: thousands of users that
    /// are created one after the other make a revision each.
    async fn tell_revision(&self, status: &MqttClusterStatus, memory: &mut Memory) {
        let enforced = |status: &MqttClusterStatus| {
            let is_synced = status_of(&status.conditions, condition::ACL_SYNCED) == Some("True");
            status.acl.as_ref().filter(|_| is_synced).map(|acl| acl.revision.clone())
        };
        let before = self.inputs.cluster.status.as_ref().and_then(enforced).unwrap_or_default();
        let (told, at) = memory.revision_told.get_or_insert((before, None));
        if let Some(revision) = enforced(status).filter(|revision| revision != told)
            && at.is_none_or(|at| at.elapsed() >= REVISIONS_EVERY)
        {
            let note = format!("every node enforces access revision {revision}");
            self.context.event(&self.about, EventType::Normal, reason::ALL_NODES_ENFORCE, &revision, &note).await;
            (*told, *at) = (revision, Some(Instant::now()));
        }
    }

    /// Publishes an Event when a change of access begins to wait for approval.
    async fn tell_held(&self, status: &MqttClusterStatus) {
        let is_held = |status: &MqttClusterStatus| {
            let synced = find(&status.conditions, condition::ACL_SYNCED);
            synced.is_some_and(|synced| synced.reason == reason::ACL_CHANGE_HELD)
        };
        if is_held(status) && !self.inputs.cluster.status.as_ref().is_some_and(is_held) {
            let note = "a change that cuts many users or clients is not in force; condition AclSynced has the command that approves it";
            self.context.event(&self.about, EventType::Warning, reason::ACL_CHANGE_HELD, "Hold", note).await;
        }
    }

    fn measure(
        &self,
        status: &MqttClusterStatus,
        nodes: &[Node],
        projection: &Projection,
        applied: &Applied,
        memory: &Memory,
    ) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let generation = self.inputs.cluster.metadata.generation.unwrap_or_default();
        // A paused cluster is as its spec wants it.
        let is_applied = matches!(applied, Applied::Done(_)) || (self.basics.paused && self.validated.is_ok());
        let not_applied = projection.outcomes.values().filter(|outcome| **outcome != Outcome::Included);
        let rejected = nodes.iter().filter(|node| {
            let access = node.report.as_ref().and_then(|report| report.access.as_ref());
            access.is_some_and(|access| access.rejected_revision > 0)
        });
        // The names of others would make any number of series.
        let own = status.conditions.iter().filter(|one| condition::OF_CLUSTER.contains(&one.type_.as_str()));
        let facts = ClusterFacts {
            version: status.version.as_ref().map(|version| version.current.clone()).unwrap_or_default(),
            generation,
            applied_generation: is_applied.then_some(generation),
            desired: i64::from(self.basics.replicas),
            ready: number(nodes::ready_by_kubelet(nodes)),
            outdated: status.version.as_ref().map_or(0, |version| number(version.pending.len())),
            evictions_allowed: memory.evictions_allowed,
            users_not_applied: number(not_applied.count()),
            acl_revision: projection.document.revision,
            acl_rejected: number(rejected.count()),
            acl_bytes: number(projection.bytes),
            certificates: memory.certificates.iter().flat_map(certificates::Report::ends).collect(),
            conditions: own.map(|one| (one.type_.clone(), one.status.clone())).collect(),
            alerts: status
                .alerts
                .iter()
                .map(|alert| (alert.name.clone(), alert.severity.clone(), alert.pod.clone().unwrap_or_default()))
                .collect(),
        };
        self.context.metrics.observe(&self.basics.namespace, &self.basics.name, &facts);
    }

    /// Writes the status of each `MqttAcl` if it differs; the number of users alone as rarely as the counts of users. A failure
    /// is logged, and the next pass writes it again.
    async fn report_acls(&mut self, nodes: &[Node], access: &access::ProjectedAccess, memory: &Memory, now: Timestamp) {
        let still = |status: &MqttAclStatus| MqttAclStatus { users: None, ..status.clone() };
        for acl in &mut self.inputs.acls.objects {
            let Some(outcome) = access.projection.acls.get(&acl.name_any()) else { continue };
            let wanted =
                acls::status(acl, &self.inputs.cluster.spec.authentication, outcome, &memory.acls_since, nodes, now);
            let before = acl.status.as_ref();
            let is_urgent = before.map(still) != Some(still(&wanted));
            if before == Some(&wanted) || !is_urgent && !are_users_due(memory) {
                continue;
            }
            let written = self.context.write_status(&MqttAcl { status: Some(wanted), ..acl.clone() }).await;
            let log = |error: &_| tracing::debug!(acl = %acl.name_any(), %error, "failed to write a status");
            if let Ok(written) = written.inspect_err(log) {
                *acl = written;
            }
        }
    }

    /// Writes the status of each user if it differs, for a second at most: access changes wait for the end of the pass. A
    /// failure is logged. The next pass writes the rest.
    async fn report_users(
        &mut self,
        nodes: &[Node],
        access: &access::ProjectedAccess,
        memory: &mut Memory,
        now: Timestamp,
    ) {
        let answering = narrow::answering(nodes, access.projection.document.revision);
        let only = access.only.as_ref().filter(|_| answering.is_some() && answering == memory.users_reported);
        let due = only.is_none() && are_users_due(memory);
        if only.is_none() {
            memory.unsynced_users = user::status::unsynced(&memory.unsynced_users, &self.inputs.users);
        }
        let changed = user_objects::select(&self.inputs.users, only).into_iter().filter_map(|user| {
            let name = user::guest::key(user).into_owned();
            let lacks = memory.candidates.lacks(&name);
            let wanted = user::status::build(&user::status::Observed {
                user,
                outcome: access.projection.outcomes.get(&name)?,
                lacks: lacks.as_deref(),
                credential_problem: access.problems.get(&name).map(|(reason, problem)| (*reason, problem.as_str())),
                since_revision: memory
                    .since_revisions
                    .get(&name)
                    .copied()
                    .unwrap_or(access.projection.document.revision),
                document: &access.projection.document,
                hash: &access.projection.hash,
                nodes,
                now,
            });
            let before = user.status.as_ref();
            let write = before != Some(&wanted) && (due || user::status::is_urgent(before, &wanted));
            let is_news = user::status::is_news(before, &wanted, memory.unsynced_users.contains(&name));
            write.then(|| (MqttUser { status: Some(wanted), ..user.clone() }, is_news))
        });
        let changed: Vec<(MqttUser, bool)> = changed.collect();
        if due {
            memory.users_written = Some(Instant::now());
        }
        let (context, count) = (self.context, changed.len());
        let report_one = |(user, is_news): (MqttUser, bool)| async move {
            let written = context.write_status(&user).await;
            let log = |error: &_| tracing::debug!(user = %user.name_any(), %error, "failed to write a user's status");
            let written = written.inspect_err(log).ok()?;
            if is_news {
                user::tell(context, &written).await;
            }
            Some(written)
        };
        let writes = futures::stream::iter(changed).take_until(tokio::time::sleep(USERS_TIME)).map(report_one);
        let written: Vec<Option<MqttUser>> = writes.buffer_unordered(USER_WRITES).collect().await;
        memory.users_reported = answering.filter(|_| written.iter().flatten().count() == count);
        user_objects::replace(&mut self.inputs.users, written.into_iter().flatten());
    }
}

/// Returns whether it is time to write changed counts of users.
fn are_users_due(memory: &Memory) -> bool {
    memory.users_written.is_none_or(|at| at.elapsed() >= USERS_EVERY)
}

async fn write(context: &Context, live: &mut MqttCluster, wanted: MqttClusterStatus) -> Result<(), Error> {
    let written = context.write_status(&MqttCluster { status: Some(wanted), ..live.clone() }).await;
    *live = written.map_err(|error| Error::Status(Box::new(error)))?;
    Ok(())
}
