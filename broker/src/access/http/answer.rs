//! The answer of the service:
//!
//! ```json
//! {"result": "allow", "is_superuser": false, "expire_at": 1797811200, "acl": [{"permission": "allow", ...}]}
//! ```
//! What it has beyond that has a meaning for EMQX only.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;

use crate::access::emqx::{self, list};
use crate::access::membership::Membership;
use crate::access::user_source::{Client, Grant};
use crate::access::users::compile_rules;

/// What the service says about a client.
#[derive(Debug, Deserialize)]
pub(super) struct Answer {
    pub(super) result: Verdict,
    #[serde(default)]
    is_superuser: bool,
    /// Unix time in seconds at which the client must have logged in again.
    expire_at: Option<f64>,
    acl: Option<Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Allow,
    Deny,
    /// The service does not have the user.
    Ignore,
}

impl From<Verdict> for Answer {
    fn from(result: Verdict) -> Self {
        Self { result, is_superuser: false, expire_at: None, acl: None }
    }
}

impl Answer {
    /// Returns what the client may do. `superusers` is whether a superuser may do everything that its groups do not deny.
    ///
    /// # Errors
    /// Returns a sentence if the login has expired, or the rules cannot be used.
    pub(super) fn grant(
        &self,
        client: &Client<'_>,
        superusers: bool,
        groups: Arc<[Box<str>]>,
    ) -> Result<Arc<Grant>, String> {
        let ends = self.expire_at.map(Grant::end).transpose()?.flatten();
        let (rules, acl) = if self.is_superuser && superusers {
            (compile_rules(&emqx::superuser(client.username))?, None)
        } else {
            (list::rules(self.acl.as_ref(), client.username, client.client_id)?, self.acl.as_ref())
        };
        Ok(Grant::until(rules, ends, Membership::new(groups, acl, client)?))
    }
}
