//! Says what a client may do by the bans, the document and the database as they are now, or by proposed rules.
//!
//! Invariant: a review checks no password, and changes neither rules nor caches.

use std::net::{IpAddr, Ipv4Addr};

use covey_codec::{MqttStr, QoS};
use covey_contract::access::{Rule, SharedUser, User};
use covey_contract::proto::{ReviewReply, ReviewRequest};
use covey_core::access::{Identity, Rules};
use covey_core::topic::Subscription;

use super::Access;
use super::question::{answer, refusal};
use super::user_source::{Client, Refused};
use super::users::compile_rules;

/// Why a review has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    /// The question is malformed.
    #[error("{0}")]
    Invalid(String),
    /// A login would fail for the same reason.
    #[error(
        "failed to look up the user: there is no access document, or the database does not answer or has unusable rows; see the log"
    )]
    Unavailable,
}

/// The result of a review.
#[derive(Debug)]
pub struct Review {
    /// The answer, without affected clients.
    pub reply: ReviewReply,
    /// All rules that the user would have; `None` if none were proposed.
    pub proposed: Option<Rules>,
}

impl Review {
    /// Returns whether one of a client's subscriptions is not allowed in full by the proposed rules.
    pub fn affects(&self, client: Identity<'_>, filters: &[(MqttStr, QoS)]) -> bool {
        let Some(rules) = &self.proposed else { return false };
        filters.iter().any(|(filter, qos)| {
            Subscription::new(filter)
                .is_ok_and(|asked| !rules.decide_subscribe(client, &asked.filter, *qos).is_allowed())
        })
    }
}

impl Access {
    /// Answers a question about a user of the document or the database.
    ///
    /// # Errors
    /// Returns [`ReviewError`] if the question is malformed, or the user cannot be looked up.
    pub async fn review(&self, request: &ReviewRequest) -> Result<Review, ReviewError> {
        let ReviewRequest { username, client_id, address, .. } = request;
        let peer = if address.is_empty() { Ok(Ipv4Addr::UNSPECIFIED.into()) } else { address.parse::<IpAddr>() };
        let peer = peer.map_err(|error| ReviewError::Invalid(error.to_string()))?;
        let found = self
            .describe(Client { username, password: &[], client_id, peer, certificate: &[], is_counted: false })
            .await;
        let Some((mut user, mut who)) = found.map_err(|_| ReviewError::Unavailable)? else {
            let reason = format!("neither an MqttUser nor a database has a user {username:?} that can log in");
            return Ok(Review { reply: refusal(&reason), proposed: None });
        };
        let mut proposed = None;
        if let Some(rules) = &request.proposed_rules {
            user = with_own_rules(&user, rules).map_err(ReviewError::Invalid)?.into();
            proposed = Some(compile_rules(&user).map_err(ReviewError::Invalid)?);
            who = format!("the proposal for {who}");
        }
        let reply = match self.ban_of(username, client_id, peer) {
            Some(ban) => refusal(&ban),
            None => answer(&user, &who, request).map_err(ReviewError::Invalid)?,
        };
        Ok(Review { reply, proposed })
    }

    /// Returns the user of a client, and its name in an explanation.
    async fn describe(&self, client: Client<'_>) -> Result<Option<(SharedUser, String)>, Refused> {
        let (users, username) = (self.users()?, client.username);
        if let Some(user) = users.get(username).filter(|user| !user.is_anonymous() || self.inner.options.anonymous) {
            return Ok(Some((user.entry().clone(), format!("user {username:?}"))));
        }
        for source in &self.inner.sources {
            if let Some(user) = source.describe(client).await? {
                return Ok(Some((user, format!("user {username:?} in the database"))));
            }
        }
        Ok(None)
    }
}

/// Returns the user with the rules in `json` in place of its own.
fn with_own_rules(user: &User, json: &[u8]) -> Result<User, String> {
    let rules: Vec<Rule> = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    rules.iter().try_for_each(|rule| rule.check(user.client_id_pattern.is_some()))?;
    Ok(User { rules, source: String::new(), ..user.clone() }.with_portions(&user.portions().1))
}

#[cfg(test)]
mod tests;
