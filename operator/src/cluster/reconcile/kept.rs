//! What one pass keeps for the next: its inputs, which are used again while watches report no change, and what it has
//! applied, which tells whether it has changed any of them.

use covey_crds::WorkloadStatus;
use tokio::time::Instant;

use super::Error;
use crate::changes::FULL_READ;
use crate::cluster::dereference::{Inputs, dereference};
use crate::cluster::{apply, certificates};
use crate::context::{Context, Key};

/// What a pass has read, for the next one.
#[derive(Debug)]
pub(crate) struct KeptInputs {
    pub(super) inputs: Inputs,
    /// Whether the pass has changed nothing that it had read. The next one may then use all of it, and otherwise the users.
    pub(super) is_unchanged: bool,
    /// Number of the cluster's last change before they were read.
    pub(super) seen: u64,
    /// When all users were read.
    pub(super) read_at: Instant,
}

impl KeptInputs {
    /// Returns whether the inputs are still those in the API server. `version` is the version of the cluster in the
    /// watch, absent without watches.
    pub(super) fn is_current(&self, seen: u64, version: Option<&str>) -> bool {
        self.is_unchanged
            && self.seen == seen
            && version.is_some()
            && self.inputs.cluster.metadata.resource_version.as_deref() == version
            && self.read_at.elapsed() < FULL_READ
    }
}

/// What a pass has applied while nothing was under way. If two passes in a row have applied the same, the second one wrote
/// nothing that it had read, so the next can use its inputs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AppliedState {
    pub(super) children: apply::Known,
    pub(super) workload: WorkloadStatus,
    pub(super) access: (u64, String),
    pub(super) certificates: Option<certificates::Report>,
}

/// Returns the inputs of a pass, and when its users were last read as a whole. With `must_read` they are read, except users
/// that have not changed, if watches report changes. Returns `None` if the cluster does not exist or is being deleted.
pub(super) async fn inputs(
    context: &Context,
    key: &Key,
    kept: Option<KeptInputs>,
    must_read: bool,
    is_watched: bool,
) -> Result<Option<(Inputs, Instant)>, Error> {
    if !must_read {
        return Ok(kept.map(|kept| (kept.inputs, kept.read_at)));
    }
    let kept = kept.filter(|kept| is_watched && kept.read_at.elapsed() < FULL_READ);
    let known = kept.zip(context.user_changes.take(key));
    let read_at = known.as_ref().map_or_else(Instant::now, |(kept, _)| kept.read_at);
    let known = known.map(|(kept, changed)| (kept.inputs, changed));
    let inputs = Box::pin(dereference(context, &key.0, &key.1, known)).await;
    Ok(inputs.map_err(|error| Error::Read(Box::new(error)))?.map(|inputs| (inputs, read_at)))
}
