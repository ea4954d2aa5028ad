//! Narrow passes: if only the rules of some users have changed, a pass projects and reports these users and no others. So does
//! the pass that follows the operator's own writes. Going through ten thousand users would delay the next change.
//!
//! Invariant: a pass is narrow only within [`SWEEP`] of one over all users, which does what depends on time or has failed.

use std::time::Duration;

use jiff::Timestamp;
use kube::ResourceExt as _;

use super::access::ProjectedAccess;
use super::dereference::Inputs;
use super::nodes::{self, Node};
use super::validate::Basics;
use super::{record, user_objects};
use crate::access::{self, Candidate, Impact};
use crate::context::Memory;

/// Time after which a pass goes through all users again. It is that between the passes of a cluster at rest.
const SWEEP: Duration = Duration::from_secs(5);

/// The result of the last pass, which the next one may amend.
#[derive(Debug)]
pub(crate) struct Base {
    access: ProjectedAccess,
    shared: Shared,
}

/// The inputs that concern all users.
#[derive(Debug, PartialEq, Eq)]
struct Shared {
    /// Generation of the cluster.
    generation: Option<i64>,
    authority: Option<String>,
    /// UID and generation of each `MqttAcl`.
    acls: Vec<(Option<String>, Option<i64>)>,
}

impl Shared {
    /// Returns `None` if an `MqttAcl` cannot be parsed: its changes would go unnoticed.
    fn of(inputs: &Inputs) -> Option<Self> {
        inputs.acls.unreadable.is_empty().then(|| Self {
            generation: inputs.cluster.metadata.generation,
            authority: inputs.authority.clone(),
            acls: inputs.acls.objects.iter().map(|acl| (acl.uid(), acl.metadata.generation)).collect(),
        })
    }
}

impl Base {
    /// Keeps the result of a pass, unless users wait for their Secrets or for an approval.
    pub(crate) fn new(access: ProjectedAccess, inputs: &Inputs) -> Option<Self> {
        let is_waiting = access.has_pending || access.held.is_some() || access.held_rules.is_some();
        let shared = Shared::of(inputs).filter(|_| !is_waiting)?;
        Some(Self { access, shared })
    }
}

/// Step *project* of a narrow pass. Returns `None` if the pass must go through all users.
pub(crate) fn project(
    cluster: &Basics,
    inputs: &Inputs,
    nodes: &[Node],
    memory: &mut Memory,
) -> Option<ProjectedAccess> {
    let Base { access, shared } = memory.base.take()?;
    let edited = inputs.edited_users.as_ref()?;
    let is_recorded = record::holds(cluster, inputs, &memory.recorded, &access.projection.document);
    if !is_recorded || Shared::of(inputs)? != shared || access.swept.elapsed() >= SWEEP {
        return None;
    }
    let users = user_objects::select(&inputs.users, Some(edited));
    let candidates: Vec<Candidate> =
        users.iter().map(|user| memory.candidates.one(user, &inputs.user_secrets)).collect();
    let seen = nodes::seen_revision(nodes, memory.document.as_ref());
    let projection = access::amend(access.projection, seen, memory.candidates.acls(), &candidates, Timestamp::now())?;
    let (previous, _) = memory.document.as_ref()?;
    // Too many clients would lose a right: a pass through all users makes the change wait for approval.
    let is_held = Impact { nodes, most: cluster.max_cut_clients }.is_exceeded(previous, &projection, &candidates);
    (!is_held).then(|| ProjectedAccess { projection, only: Some(edited.clone()), ..access })
}

/// Returns which nodes answer, if all of these enforce the revision. While that stays the same, so does the condition of a
/// user that is not edited.
pub(crate) fn answering(nodes: &[Node], revision: u64) -> Option<Vec<bool>> {
    nodes.iter().map(|node| (!node.is_behind(revision)).then_some(node.report.is_some())).collect()
}
