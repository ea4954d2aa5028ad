//! Decisions about clients that are not connected: reviews, and wills that are due.

use covey_contract::access::Effect;
use covey_contract::proto::Attempt;
use covey_core::shard::Will;
use covey_node::WillAuthor;

use super::*;
use crate::access::tests::{Disk, allow, apply, document, hmac, user};

#[tokio::test]
async fn proposed_rules_replace_the_own_ones_for_the_review_only() {
    let disk = Disk::new();
    let (access, mut ann) = (disk.open(), user("ann", hmac("secret"), "old"));
    ann.source = "secret:1@uid;common=3".into();
    ann.rules.push(Rule { effect: Effect::Deny, ..allow("new/secret") });
    apply(&access, &document(1, vec![ann])).await;
    let ask = async |topic: &str, proposed: Option<&str>| {
        let attempt = Some(Attempt { topic: topic.into(), ..Attempt::default() });
        let proposed_rules = proposed.map(|topic| serde_json::to_vec(&[allow(topic)]).unwrap().into());
        access
            .review(&ReviewRequest { username: "ann".into(), attempt, proposed_rules, ..ReviewRequest::default() })
            .await
    };
    for (topic, proposed, begin) in [
        ("new/a", Some("new/#"), "yes: rule 1 of the proposal for user \"ann\""),
        ("new/secret", Some("new/#"), "no: rule 3 of MqttAcl common"),
        ("old", Some("new/#"), "no: no rule"),
        ("old", None, "yes: rule 1 of user \"ann\""),
    ] {
        let reply = ask(topic, proposed).await.unwrap().reply;
        assert!(reply.explanation.starts_with(begin) && reply.allowed == begin.starts_with("yes"), "{reply:?}");
    }
    assert!(matches!(ask("a", Some("{clientId}")).await, Err(ReviewError::Invalid(_))), "ann has no pattern");
}

#[tokio::test]
async fn only_a_newer_document_discards_a_will() {
    let disk = Disk::new();
    let access = disk.open();
    apply(&access, &document(2, vec![user("ann", hmac("secret"), "a")])).await;
    let allows = |revision, username, topic: &str| {
        let will = Will { topic: topic.into(), qos: QoS::AtMostOnce, retain: false, delay: 0, body: "".into() };
        access.allows_will(&WillAuthor { revision, username, client_id: "c1" }, &will)
    };
    assert!(allows(1, "ann", "a") && !allows(1, "ann", "b") && !allows(1, "deleted", "a"));
    assert!(allows(3, "new", "a"), "this node is behind");
}
