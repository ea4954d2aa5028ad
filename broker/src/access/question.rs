//! A single decision, for people who ask why a client is refused. Brokers decide with the same rules.

use covey_codec::{MqttStr, QoS};
use covey_contract::access::{Action, Effect, OnDenial, Rule, User};
use covey_contract::proto::{ReviewReply, ReviewRequest};
use covey_core::access::{ClientIdPattern, Identity};
use covey_core::topic::{Name, Subscription};
use covey_mqtt::session::grantable_qos;

pub use covey_core::access::Decision;

use super::users::compile_rules;

/// An action that a client asks for.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// Client id of the client.
    pub client_id: &'a str,
    pub action: Action,
    /// Topic name of the publish, or topic filter of the subscription.
    pub topic: &'a str,
    /// QoS of the publish, or maximum QoS of the subscription: 0, 1 or 2.
    pub qos: u8,
    /// RETAIN flag of the publish.
    pub retain: bool,
}

/// Returns what a broker decides by the rules of this user. Rules count from 0.
///
/// # Errors
/// Returns a sentence if the rules cannot be enforced, or the topic or the QoS is invalid.
pub fn decide(user: &User, question: &Question<'_>) -> Result<Decision, String> {
    let rules = compile_rules(user)?;
    let qos = QoS::from_bits(question.qos).ok_or("the QoS must be 0, 1 or 2")?;
    let identity = Identity { username: &user.name, client_id: question.client_id };
    let text = MqttStr::new(question.topic).map_err(|error| error.to_string())?;
    Ok(match question.action {
        Action::Publish => {
            let topic = Name::new(text).map_err(|error| error.to_string())?;
            rules.decide_publish(identity, &topic, qos, question.retain)
        }
        Action::Subscribe => {
            let asked = Subscription::new(&text).map_err(|error| error.to_string())?;
            rules.decide_subscribe(identity, &asked.filter, grantable_qos(question.topic, qos))
        }
    })
}

/// Answers a request by the rules of this user, whom the explanation calls `who`.
///
/// # Errors
/// Returns the errors of [`decide`].
pub fn answer(user: &User, who: &str, request: &ReviewRequest) -> Result<ReviewReply, String> {
    let client_id = &request.client_id;
    if let Some(pattern) = &user.client_id_pattern
        && !ClientIdPattern::new(pattern).admits(client_id)
    {
        return Ok(refusal(&format!("{who} may only connect with client ids like {pattern}")));
    }
    let (allowed, explanation) = match &request.attempt {
        Some(attempt) => {
            let action = if attempt.is_subscription { Action::Subscribe } else { Action::Publish };
            let qos = u8::try_from(attempt.qos).unwrap_or(u8::MAX);
            let decision =
                decide(user, &Question { client_id, action, topic: &attempt.topic, qos, retain: attempt.retain })?;
            (decision.is_allowed(), explain(decision, who, user, action))
        }
        None if user.rules.iter().any(|rule| rule.effect == Effect::Allow) => {
            (true, format!("yes: {who} may connect\n"))
        }
        None => (false, format!("no: {who} may connect, but no rule allows it anything\n")),
    };
    Ok(ReviewReply { allowed, explanation, ..ReviewReply::default() })
}

/// Returns the answer no, for this reason.
pub fn refusal(reason: &str) -> ReviewReply {
    ReviewReply { explanation: format!("no: {reason}\n"), ..ReviewReply::default() }
}

/// Returns the answer in words, with the rules that matter.
fn explain(decision: Decision, who: &str, user: &User, action: Action) -> String {
    let rule = decision.rule().and_then(|position| Some((position, user.rules.get(position)?)));
    let name = |position: usize| match user.shared_rule(position) {
        Some((acl, number)) => format!("rule {number} of MqttAcl {acl}"),
        None => format!("rule {} of {who}", position + 1),
    };
    match (decision, rule) {
        (Decision::Allowed(_), Some((position, rule))) => {
            format!("yes: {} allows it: {}\n", name(position), describe(rule))
        }
        (Decision::Denied(_), Some((position, rule))) => {
            let whole =
                if action == Action::Subscribe { ". A filter is refused if it can match a denied topic" } else { "" };
            format!("no: {} denies it: {}{whole}\n", name(position), describe(rule))
        }
        _ => {
            let one = if action == Action::Subscribe { "no single rule of" } else { "no rule of" };
            let line = |(position, rule): (usize, &Rule)| match user.shared_rule(position) {
                Some(_) => format!("  {}: {}\n", name(position), describe(rule)),
                None => format!("  {}. {}\n", position + 1, describe(rule)),
            };
            let list: Vec<String> = user.rules.iter().enumerate().map(line).collect();
            format!("no: {one} {who} allows it, and what is not allowed is denied. Its rules:\n{}", list.concat())
        }
    }
}

/// Returns a rule in words, such as `allow Publish to jobs/# up to QoS 1`.
fn describe(rule: &Rule) -> String {
    let effect = match rule.effect {
        Effect::Allow => "allow",
        Effect::Deny => "deny",
    };
    let actions: Vec<String> = rule.actions.iter().map(|action| format!("{action:?}")).collect();
    let qos = rule.max_qos.map(|qos| format!(" up to QoS {qos}")).unwrap_or_default();
    let retain = match rule.retain {
        Some(true) => " with RETAIN",
        Some(false) => " without RETAIN",
        None => "",
    };
    let on_denial = match rule.on_denial {
        Some(OnDenial::Ignore) => ", and keep the connection",
        Some(OnDenial::Disconnect) => ", and disconnect",
        None => "",
    };
    format!("{effect} {} to {}{qos}{retain}{on_denial}", actions.join(" and "), rule.topics.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::tests::allow;

    #[test]
    fn a_share_is_judged_at_the_qos_that_it_is_granted() {
        let user = User::anonymous(vec![Rule { max_qos: Some(1), ..allow("jobs") }]);
        let is_allowed = |topic| {
            let question = Question { client_id: "c", action: Action::Subscribe, topic, qos: 2, retain: false };
            decide(&user, &question).unwrap().is_allowed()
        };
        assert_eq!(["$share/workers/jobs", "jobs"].map(is_allowed), [true, false]);
    }
}
