//! `covey can-i`: says whether a user may publish or subscribe to a topic, and which rule decides. It reads the manifests that
//! `covey local` takes, or those in Kubernetes, and decides as brokers do. About users in a database it asks the brokers.

use std::io::Write as _;
use std::net::IpAddr;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use clap::ValueEnum;
use covey_broker::access;
use covey_contract::access::SharedUser;
use covey_contract::proto::{Attempt, ReviewReply, ReviewRequest};
use covey_crds::condition::READY;
use covey_crds::{MqttCluster, MqttUser};
use covey_operator::access::{Candidate, RuleSet, by_age, candidate, selecting};
use covey_operator::cluster::validate::basics;
use kube::ResourceExt as _;

use crate::target::{self, Target};

/// Arguments of `covey can-i`.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// User name that the client sends; "" for a client without one.
    user: String,
    #[arg(value_enum)]
    action: Asked,
    /// Topic name to publish to, or topic filter to subscribe to.
    topic: String,
    /// Client id that the client sends. Needed if the user may only use some.
    #[arg(long)]
    client_id: Option<String>,
    /// QoS of the publish, or maximum QoS of the subscription.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,
    /// The publish has the RETAIN flag.
    #[arg(long)]
    retain: bool,
    /// IP address of the client, for rows of a database that name addresses.
    #[arg(long)]
    address: Option<IpAddr>,
    /// Group of a client with a token or of the HTTP service; may be repeated. The answer is that for a client without rules of its own.
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    #[command(flatten)]
    target: target::Arguments,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Asked {
    Publish,
    Subscribe,
}

/// Prints the answer. The exit code is 0 for yes and 1 for no.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let reply = arguments.answer(&arguments.target.open().await?).await?;
    std::io::stdout().write_all(reply.explanation.as_bytes())?;
    Ok(if reply.allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Arguments {
    async fn answer(&self, target: &Target) -> anyhow::Result<ReviewReply> {
        if self.groups.is_empty() { answer(target, &self.request()).await } else { self.answer_for_groups(target) }
    }

    fn answer_for_groups(&self, target: &Target) -> anyhow::Result<ReviewReply> {
        let Target { cluster, users, acls, .. } = target;
        if self.user.is_empty() || users.iter().any(|user| user.username() == self.user) {
            bail!("an MqttUser and a client without user name are in no group; leave out --group");
        }
        let groups: Vec<&str> = self.groups.iter().map(String::as_str).collect();
        if !cluster.spec.authentication.has_members(&self.groups) {
            return Ok(access::refusal(&format!(
                "cluster {} has no authentication.jwt.groupsClaim, and no such group in authentication.http.groups",
                cluster.name_any()
            )));
        }
        let who = format!("user {:?} in {}", self.user, groups.join(", "));
        let user = Candidate::member(&self.user, &groups, acls).declared();
        let user = user.map_err(|problem| anyhow::anyhow!("the rules of {who} cannot be enforced: {problem}"))?;
        access::answer(&user, &who, &self.request()).map_err(anyhow::Error::msg)
    }

    fn request(&self) -> ReviewRequest {
        let (is_subscription, topic) = (self.action == Asked::Subscribe, self.topic.clone());
        ReviewRequest {
            username: self.user.clone(),
            client_id: self.client_id.clone().unwrap_or_default(),
            address: self.address.map(|address| address.to_string()).unwrap_or_default(),
            attempt: Some(Attempt { is_subscription, topic, qos: self.qos.into(), retain: self.retain }),
            proposed_rules: None,
        }
    }
}

/// Returns whether the request is allowed, and why.
pub(crate) async fn answer(target: &Target, request: &ReviewRequest) -> anyhow::Result<ReviewReply> {
    let Target { cluster, users, acls, .. } = target;
    let Some(Found { user, who, note }) = find(cluster, users, acls, &request.username)? else {
        if cluster.spec.authentication.sql.is_none() || request.username.is_empty() {
            return Ok(access::refusal(&unknown(cluster, users, &request.username)));
        }
        let brokers = target.brokers().await.context("failed to ask the brokers about a user in the database")?;
        return Ok(brokers.review(request).await?);
    };
    if let Some(pattern) = &user.client_id_pattern
        && request.client_id.is_empty()
    {
        bail!("{who} may only use client ids like {pattern}; name the client's with --client-id");
    }
    let mut reply = access::answer(&user, &who, request).map_err(anyhow::Error::msg)?;
    reply.explanation.push_str(&note);
    Ok(reply)
}

/// A user of the cluster.
struct Found {
    /// The user as brokers have it, without password.
    user: SharedUser,
    /// Name of the user in the answer, such as `MqttUser worker`.
    who: String,
    /// A line to add to the answer if other rules are in force; otherwise empty.
    note: String,
}

/// Returns the user with this name; `None` if there is none.
fn find(
    cluster: &MqttCluster,
    users: &[MqttUser],
    acls: &[Arc<RuleSet>],
    username: &str,
) -> anyhow::Result<Option<Found>> {
    let declared = |candidate: &Candidate, who: &str| {
        let user = candidate.declared();
        user.map_err(|problem| anyhow::anyhow!("the rules of {who} cannot be enforced: {problem}"))
    };
    if username.is_empty() {
        let (who, note) = ("a client without user name".to_owned(), String::new());
        let Some(rules) = basics(cluster, 0).anonymous else { return Ok(None) };
        let user = declared(&Candidate::anonymous(rules, acls), &who)?;
        return Ok(Some(Found { user, who, note }));
    }
    let named = users.iter().filter(|user| user.username() == username);
    let candidates: Vec<Candidate> = named.map(|user| candidate(user, None, selecting(acls, user))).collect();
    let Some(found) = by_age(&candidates).into_iter().next() else {
        return Ok(None);
    };
    let who = format!("MqttUser {}", found.object);
    let user = declared(found, &who)?;
    let object = users.iter().find(|user| user.name_any() == found.object);
    Ok(Some(Found { user, who, note: object.map(not_in_force).unwrap_or_default() }))
}

/// Returns a line for a user whose status says that brokers do not enforce it as it is written.
fn not_in_force(user: &MqttUser) -> String {
    let conditions = user.status.iter().flat_map(|status| &status.conditions);
    let ready = conditions.into_iter().find(|condition| condition.type_ == READY && condition.status != "True");
    ready
        .map(|ready| format!("but brokers do not enforce this yet: {}: {}\n", ready.reason, ready.message))
        .unwrap_or_default()
}

fn unknown(cluster: &MqttCluster, users: &[MqttUser], username: &str) -> String {
    if username.is_empty() {
        return format!("cluster {} admits no clients without user name", cluster.name_any());
    }
    let mut names: Vec<&str> = users.iter().map(MqttUser::username).collect();
    names.sort_unstable();
    names.truncate(20);
    format!("cluster {} has no user {username}; it has: {}", cluster.name_any(), names.join(", "))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use covey_broker::access::{Decision, Question};
    use covey_contract::access::{Action, Effect, Rule, User};
    use futures::FutureExt as _;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        arguments: Arguments,
    }

    const MANIFESTS: &str = r#"
apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  acl: {anonymous: true, anonymousRules: [{allow: [Subscribe], topics: [public/#]}]}
  authentication: {jwt: {jwksUrl: "https://login.example/keys", issuer: login, audience: mqtt, groupsClaim: groups}}
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: worker, labels: {tier: edge}}
spec:
  clusterRef: {name: prod}
  clientIdPattern: "deploy.*"
  authentication: {password: {generate: true}}
  acl:
  - {allow: [Subscribe], topics: ["jobs/#"]}
  - {deny: [Subscribe], topics: ["jobs/secret"]}
  - {allow: [Publish], topics: ["results/{clientId}"], maxQos: 1}
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: dispatcher-eu}
spec:
  clusterRef: {name: prod}
  username: dispatcher
  authentication: {password: {generate: true}}
  acl: [{allow: [Publish], topics: ["jobs/#"]}]
---
apiVersion: covey.io/v1alpha1
kind: MqttAcl
metadata: {name: common}
spec:
  clusterRef: {name: prod}
  subjects: {userSelector: {matchLabels: {tier: edge}}, anonymous: true, groups: [ops]}
  rules:
  - {allow: [Publish], topics: ["status/#"]}
  - {deny: [Publish], topics: ["status/secret"], onDenial: Disconnect}
"#;

    fn asked(arguments: &[&str]) -> anyhow::Result<(bool, String)> {
        let manifests = crate::manifest::read(&["test.yaml".into()], &[MANIFESTS.to_owned()])?;
        let cli = Cli::try_parse_from(["can-i"].iter().chain(arguments))?;
        let target = cli.arguments.target.select(&manifests)?;
        let reply = cli.arguments.answer(&target).now_or_never().unwrap()?;
        Ok((reply.allowed, reply.explanation))
    }

    /// Returns the answer to a client of user `worker`.
    fn worker(action: &str, topic: &str) -> (bool, String) {
        asked(&["worker", action, topic, "--client-id", "deploy.1", "--qos", "1"]).unwrap()
    }

    #[test]
    fn the_answer_names_the_rule_that_decides() {
        let yes = |text: &str| (true, text.to_owned());
        let no = |text: &str| (false, text.to_owned());
        assert_eq!(
            worker("subscribe", "jobs/eu/#"),
            yes("yes: rule 1 of MqttUser worker allows it: allow Subscribe to jobs/#\n")
        );
        assert_eq!(
            worker("subscribe", "jobs/+"),
            no(
                "no: rule 2 of MqttUser worker denies it: deny Subscribe to jobs/secret. A filter is refused if it can match a \
                denied topic\n"
            )
        );
        assert!(worker("publish", "results/deploy.1").0);
        let (is_allowed, text) = worker("publish", "results/deploy.2");
        assert!(!is_allowed && text.contains("what is not allowed is denied"), "{text}");
        assert!(text.contains("3. allow Publish to results/{clientId} up to QoS 1"), "{text}");
    }

    #[test]
    fn a_shared_rule_is_named_by_its_object() {
        let (is_allowed, text) = worker("publish", "status/up");
        assert_eq!(
            (is_allowed, text.as_str()),
            (true, "yes: rule 1 of MqttAcl common allows it: allow Publish to status/#\n")
        );
        let (is_allowed, text) = worker("publish", "status/secret");
        assert!(!is_allowed && text.starts_with("no: rule 2 of MqttAcl common denies it"), "{text}");
        assert!(text.ends_with("deny Publish to status/secret, and disconnect\n"), "{text}");
        let (_, text) = worker("publish", "other");
        assert!(text.contains("  3. allow") && text.contains("  rule 1 of MqttAcl common: allow"), "{text}");
        assert!(asked(&["", "publish", "status/up"]).unwrap().0);
        assert!(!asked(&["dispatcher", "publish", "status/up"]).unwrap().0, "it lacks the label");
    }

    #[test]
    fn a_client_with_a_token_is_asked_for_by_its_groups() {
        let (is_allowed, text) = asked(&["ann", "publish", "status/up", "--group", "dev", "--group", "ops"]).unwrap();
        assert!(is_allowed && text.starts_with("yes: rule 1 of MqttAcl common allows it"), "{text}");
        assert!(!asked(&["ann", "publish", "status/secret", "--group", "ops"]).unwrap().0);
        assert!(!asked(&["ann", "publish", "status/up", "--group", "dev"]).unwrap().0);
        assert!(asked(&["dispatcher", "publish", "status/up", "--group", "ops"]).is_err());
    }

    #[test]
    fn users_are_found_by_the_name_that_clients_send() {
        assert!(asked(&["dispatcher", "publish", "jobs/1"]).unwrap().0);
        let (is_allowed, text) = asked(&["dispatcher-eu", "publish", "jobs/1"]).unwrap();
        assert_eq!((is_allowed, text.contains("it has: dispatcher, worker")), (false, true), "{text}");
        assert!(asked(&["", "subscribe", "public/a"]).unwrap().0);
        assert!(!asked(&["", "publish", "public/a"]).unwrap().0);
    }

    #[test]
    fn a_client_id_is_asked_for_where_it_decides() {
        let missing = asked(&["worker", "subscribe", "jobs/1"]).unwrap_err().to_string();
        assert!(missing.contains("deploy.*") && missing.contains("--client-id"), "{missing}");
        let (is_allowed, text) = asked(&["worker", "subscribe", "jobs/1", "--client-id", "other"]).unwrap();
        assert!(!is_allowed && text.contains("deploy.*"), "{text}");
    }

    #[test]
    fn the_operator_refuses_the_placeholders_that_brokers_never_fill_and_no_others() {
        for name in ["ann", "a.b", "x$y", "*", "a/b", "+", "a+", "#", "a#", "$SYS", "x$share"] {
            for topic in ["of/{username}", "of/{clientId}"] {
                let spec = serde_json::json!({"clusterRef": {"name": "prod"}, "username": name, "clientIdPattern": name,
                    "acl": [{"allow": ["Publish"], "topics": [topic]}]});
                let object = serde_json::json!({"metadata": {"name": "any"}, "spec": spec});
                let is_accepted = candidate(&serde_json::from_value(object).unwrap(), None, vec![]).rules.is_ok();
                let (effect, actions, topics) = (Effect::Allow, vec![Action::Publish], vec![topic.to_owned()]);
                let rule = Rule { effect, actions, topics, max_qos: None, retain: None, on_denial: None };
                let user = User { name: name.to_owned(), ..User::anonymous(vec![rule]) };
                let topic = &format!("of/{name}");
                let question = Question { client_id: name, action: Action::Publish, topic, qos: 0, retain: false };
                let is_allowed = access::decide(&user, &question).is_ok_and(Decision::is_allowed);
                assert_eq!(is_accepted, is_allowed, "{name} as a level of {topic}");
            }
        }
    }

    #[test]
    fn a_question_that_makes_no_sense_is_refused() {
        assert!(asked(&["dispatcher", "publish", "jobs/#"]).is_err(), "a filter is no topic name");
        assert!(asked(&["dispatcher", "publish", "jobs/1", "--cluster", "other"]).is_err());
    }
}
