//! The groups of a client whose user is not in the access document. The document has the rules of the groups.
//!
//! Invariant: a group allows nothing that the client's own list of rules denies.

use std::collections::BTreeSet;
use std::sync::Arc;

use covey_core::access::Rules;
use serde_json::Value;

use super::emqx::list;
use super::user_source::Client;

/// Most groups of a client. Their names are bounded by the size of its token, or shared by all clients.
const MOST: usize = 256;

/// The groups of a client.
#[derive(Debug)]
pub(super) struct Membership {
    /// Names of the groups, each once.
    pub(super) groups: Arc<[Box<str>]>,
    /// All rules of the client's own list that deny. Its other rules lack those that would have no effect without groups.
    pub(super) denies: Rules,
}

impl Membership {
    /// Returns `None` without groups. `acl` is the client's own list of rules.
    ///
    /// # Errors
    /// Returns a sentence if the list cannot be used.
    pub(super) fn new(
        groups: Arc<[Box<str>]>,
        acl: Option<&Value>,
        client: &Client<'_>,
    ) -> Result<Option<Self>, String> {
        if groups.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { groups, denies: list::denies(acl, client.username, client.client_id)? }))
    }

    /// Returns an estimate of the bytes that it takes on the heap.
    pub(super) fn bytes(&self) -> usize {
        self.groups.iter().map(|name| size_of_val(name) + name.len()).sum::<usize>() + self.denies.bytes()
    }
}

/// Returns the groups in a claim: a name, or a list of names. None is left out, because its rules could deny something.
///
/// # Errors
/// Returns a sentence if the claim is something else, or has too many.
pub(super) fn groups(claim: Option<&Value>) -> Result<Arc<[Box<str>]>, String> {
    let names: &[Value] = match claim {
        None | Some(Value::Null) => &[],
        Some(Value::Array(names)) => names,
        Some(name) => std::slice::from_ref(name),
    };
    let names = (names.len() <= MOST).then(|| names.iter().map(Value::as_str).collect::<Option<BTreeSet<&str>>>());
    let names = names.flatten().ok_or_else(|| format!("its groups are no list of at most {MOST} names"))?;
    Ok(names.into_iter().map(Box::from).collect())
}
