//! Tokens that are right, and every way in which one is wrong.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use covey_codec::QoS;
use covey_contract::access::{Changes, Effect, OnDenial, Portion, Rule, User, entry_of_group};
use covey_contract::config::{Authentication, Dialect, Http};
use covey_contract::names::JWT_SECRET;
use covey_contract::proto::AccessChanges;
use covey_mqtt::connection::{AuthRequest, AuthStep};
use jsonwebtoken::{EncodingKey, encode, get_current_timestamp};
use serde_json::json;
use tokio::time::Instant;

use super::*;
use crate::access::tests::injection::hostile_names;
use crate::access::tests::{Disk, PEER, allow, apply, document, may_publish, source_context};
use crate::access::{Access, Failure};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn settings(disk: &Disk, client_id_claim: Option<&str>) -> Settings {
    Settings {
        keys: disk.mount.path().into(),
        jwks_url: None,
        issuer: "https://login.example".into(),
        audience: "mqtt".into(),
        username_claim: "sub".into(),
        client_id_claim: client_id_claim.map(str::to_owned),
        groups_claim: Some("roles".into()),
    }
}

/// Opens access control with the users "worker" and "", and tokens that are signed with the secret.
async fn open(disk: &Disk, client_id_claim: Option<&str>) -> Access {
    std::fs::write(disk.mount.path().join(JWT_SECRET), SECRET).unwrap();
    disk.open_sources(Authentication { jwt: Some(settings(disk, client_id_claim)), ..Authentication::default() }).await
}

/// Returns the claims of a good token with some changes. Null stands for a claim that is missing.
fn claims(changes: &Value) -> Value {
    let mut claims = json!({
        "iss": "https://login.example",
        "aud": ["shop", "mqtt"],
        "sub": "line-7",
        "exp": get_current_timestamp() + 100,
        "acl": [{"permission": "allow", "action": "all", "topic": "line/${username}/#"}],
    });
    for (name, value) in changes.as_object().unwrap() {
        claims[name.as_str()] = value.clone();
    }
    claims
}

fn token(changes: &Value) -> String {
    encode(&Header::default(), &claims(changes), &EncodingKey::from_secret(SECRET.as_bytes())).unwrap()
}

async fn login(access: &Access, username: Option<&str>, token: &str) -> Result<Arc<Principal>, Failure> {
    access.authenticate(username, Some(token.as_bytes()), "c1", PEER, &[]).await
}

#[test]
fn a_token_that_only_says_that_its_user_has_groups_is_refused() {
    let is_refused = |claims: Value, name| groups_in(claims.as_object().unwrap(), name).is_err();
    assert!(is_refused(json!({"hasgroups": true}), "groups") && is_refused(json!({"hasgroups": "true"}), "groups"));
    assert!(!is_refused(json!({"hasgroups": false}), "groups"));
    assert!(!is_refused(json!({"hasgroups": true, "groups": ["ops"]}), "groups"));
    assert!(!is_refused(json!({"hasgroups": true}), "roles"));
}

#[tokio::test]
async fn a_token_admits_its_user_with_its_rules_until_it_ends() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let good = token(&json!({"nbf": get_current_timestamp() + 10}));
    for username in [None, Some(""), Some("line-7")] {
        let principal = login(&access, username, &good).await.unwrap();
        assert_eq!(principal.name(), "line-7");
        assert!(may_publish(&principal, "line/line-7/x") && !may_publish(&principal, "line/line-8/x"));
        let left = principal.ends().unwrap() - Instant::now();
        assert!((Duration::from_secs(90)..=Duration::from_secs(100)).contains(&left), "{left:?}");
        assert_eq!(access.refresh(&principal, "c1").unwrap().ends(), principal.ends());
    }
}

#[tokio::test]
async fn the_rules_and_groups_of_a_token_count_as_memory_of_its_login() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let bytes = async |changes: Value| login(&access, None, &token(&changes)).await.unwrap().own_bytes();
    let list = |permission: &str| -> Value {
        let topic = |number| format!("{number:0>400}");
        (0..20).map(|number| json!({"permission": permission, "action": "all", "topic": topic(number)})).collect()
    };
    assert!(bytes(json!({})).await < 1000, "an ordinary token is never a reason for an eviction");
    for changes in [
        json!({"acl": list("allow")}),
        json!({"acl": list("deny"), "roles": "ops"}),
        json!({"roles": "x".repeat(8000)}),
    ] {
        let bytes = bytes(changes).await;
        assert!((8000..12_000).contains(&bytes), "{bytes}");
    }
}

#[tokio::test]
async fn a_token_that_is_wrong_in_one_thing_is_refused() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let now = get_current_timestamp();
    for (name, value) in [
        ("exp", json!(now - 1)),
        ("exp", json!("4000000000")),
        ("exp", Value::Null),
        ("nbf", json!(now + 90)),
        ("aud", json!("shop")),
        ("aud", Value::Null),
        ("iss", json!("https://other.example")),
        ("iss", Value::Null),
        ("sub", Value::Null),
        ("sub", json!("")),
        ("sub", json!("worker")),
        ("acl", json!("all")),
        ("roles", json!(["ops", 7])),
        ("roles", json!({"ops": true})),
        ("roles", json!(vec!["ops"; 257])),
        ("_claim_names", json!({"roles": "src1"})),
    ] {
        let refused = login(&access, None, &token(&json!({name: value}))).await;
        assert_eq!(refused.unwrap_err(), Failure::BadCredentials, "{name}: {value}");
    }
    for username in ["line-8", "worker"] {
        let refused = login(&access, Some(username), &token(&json!({}))).await;
        assert_eq!(refused.unwrap_err(), Failure::BadCredentials, "{username}");
    }
}

#[tokio::test]
async fn a_token_without_a_signature_is_none() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let body = URL_SAFE_NO_PAD.encode(claims(&json!({})).to_string());
    for algorithm in ["none", "None", "HS256"] {
        let header = URL_SAFE_NO_PAD.encode(json!({"alg": algorithm, "typ": "JWT"}).to_string());
        let refused = login(&access, None, &format!("{header}.{body}.")).await;
        assert_eq!(refused.unwrap_err(), Failure::BadCredentials, "{algorithm}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_address_that_fails_too_often_learns_no_user_names() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    for _ in 0..30 {
        login(&access, Some("eve"), "guess").await.unwrap_err();
    }
    for username in ["worker", "eve"] {
        assert_eq!(login(&access, Some(username), "guess").await.unwrap_err(), Failure::Busy, "{username}");
    }
    assert!(login(&access, None, &token(&json!({}))).await.is_ok());
}

#[tokio::test]
async fn a_token_that_is_too_long_for_a_password_passes_the_sources_before_its_issuer() {
    let disk = Disk::new();
    std::fs::write(disk.mount.path().join(JWT_SECRET), SECRET).unwrap();
    let (url, credentials) = ("http://127.0.0.1:1/login".into(), disk.mount.path().into());
    let http = Some(Http { url, credentials, superusers: false, dialect: Dialect::Emqx5, groups: vec![] });
    let access = disk.open_sources(Authentication { jwt: Some(settings(&disk, None)), http, sql: None }).await;
    let access = access.accepting(&[Credentials::Http, Credentials::Jwt]);
    login(&access, Some("line-7"), &token(&json!({"more": "x".repeat(1024)}))).await.unwrap();
}

#[tokio::test]
async fn a_token_may_be_for_one_client_id() {
    let disk = Disk::new();
    let access = open(&disk, Some("client")).await;
    assert!(login(&access, None, &token(&json!({"client": "c1"}))).await.is_ok());
    for other in [json!("c2"), Value::Null] {
        assert!(login(&access, None, &token(&json!({"client": other}))).await.is_err());
    }
}

#[test]
fn another_key_is_used_and_a_bad_one_is_not() {
    let disk = Disk::new();
    let source = Jwt::open(&settings(&disk, None), source_context());
    let Keys::Mounted(mounted) = &source.keys else { panic!("there is no URL") };
    let good = token(&json!({}));
    let client = Client {
        username: "",
        password: good.as_bytes(),
        client_id: "c1",
        peer: PEER,
        certificate: &[],
        is_counted: false,
    };
    let enter = |key: &str| {
        std::fs::write(disk.mount.path().join(JWT_SECRET), key).unwrap();
        mounted.reload();
        source.verify_token(&client).map(drop)
    };
    assert_eq!(source.verify_token(&client).map(drop), Err(Refused::Unavailable));
    assert_eq!(enter("short"), Err(Refused::Unavailable));
    assert_eq!(enter(SECRET), Ok(()));
    assert_eq!(enter("short"), Ok(()), "the former key stays");
    assert_eq!(enter(&SECRET.to_uppercase()), Err(Refused::Wrong));
}

#[tokio::test]
async fn the_method_jwt_takes_tokens_and_no_passwords() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let enter = |access: &Access, username, data: &str| {
        let request = AuthRequest { method: "JWT", data: data.as_bytes(), username, client_id: "c1", peer: PEER };
        access.authenticate_step(None, request)
    };
    let good = token(&json!({}));
    assert!(matches!(enter(&access, "", &good), Ok(AuthStep::Done(user, None)) if user.name() == "line-7"));
    for (username, data) in [("line-8", good.as_str()), ("worker", "secret"), ("", &token(&json!({"sub": "worker"})))] {
        assert_eq!(enter(&access, username, data).unwrap_err(), Failure::BadCredentials);
    }
    assert!(enter(&access.accepting(&[Credentials::ServiceAccount]), "", &good).is_err());
}

#[tokio::test]
async fn no_name_in_a_claim_and_no_client_id_widens_a_rule() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let topics = ["a/${username}/#", "b/${clientid}/#", "c/of-${username}/#", "d/of-${clientid}/#"];
    let acl = topics.map(|topic| json!({"permission": "allow", "action": "all", "topic": topic}));
    for name in hostile_names().into_iter().chain(["ann".to_owned()]) {
        for username in [name.as_str(), "eve"] {
            let token = token(&json!({"sub": username, "acl": acl}));
            let Ok(user) = access.authenticate(None, Some(token.as_bytes()), &name, PEER, &[]).await else {
                assert!(username.contains('\0') || username == "$all", "{name:.20}");
                continue;
            };
            for (topic, owner) in
                [("a/ann/x", username), ("b/ann/x", &name), ("c/of-ann/x", username), ("d/of-ann/x", &name)]
            {
                let publish = user.may_publish(&name, topic, QoS::AtMostOnce, false).is_allowed();
                let subscribe = user.may_subscribe(&name, topic, QoS::AtMostOnce).is_allowed();
                assert_eq!([publish, subscribe], [owner == "ann"; 2], "{name:.20} at {topic}");
            }
        }
    }
}

/// Returns the entry of a group with the rules of an `MqttAcl` of the same name: it allows one topic and denies another.
fn group(name: &str, allowed: &str, denied: &str) -> User {
    let rules = [allow(allowed), Rule { effect: Effect::Deny, ..allow(denied) }];
    let portion = Portion { acl: name, numbers: "1,2", rules: &rules };
    User { name: entry_of_group(name), ..User::anonymous(vec![]) }.with_portions(&[portion])
}

#[tokio::test]
async fn a_token_has_the_rules_of_its_groups_and_each_deny_holds() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    apply(&access, &document(2, vec![group("dev", "dev/#", "line/+/x"), group("ops", "ops/{username}/#", "dev/x")]))
        .await;
    let allowed = async |changes: Value| {
        let user = login(&access, None, &token(&changes)).await.unwrap();
        let topics = ["line/line-7/x", "dev/a", "dev/x", "ops/line-7", "ops/line-8"];
        let allowed = topics.into_iter().filter(|topic| {
            let may_subscribe = user.may_subscribe("c1", topic, QoS::AtMostOnce).is_allowed();
            let may_receive = user.may_receive("c1", &MqttStr::new(topic).unwrap());
            assert_eq!([may_subscribe, may_receive], [may_publish(&user, topic); 2], "{topic}");
            may_subscribe
        });
        allowed.collect::<Vec<_>>()
    };
    assert_eq!(allowed(json!({"groups": ["dev"], "roles": ["DEV", "dev ", "", "*"]})).await, ["line/line-7/x"]);
    assert_eq!(allowed(json!({"roles": "dev"})).await, ["dev/a", "dev/x"]);
    assert_eq!(allowed(json!({"roles": ["ops", "other", "dev"]})).await, ["dev/a", "ops/line-7"]);
    let rule = |permission, topic| json!({"permission": permission, "action": "all", "topic": topic});
    assert_eq!(allowed(json!({"roles": "dev", "acl": [rule("deny", "dev/a")]})).await, ["dev/x"]);
    assert_eq!(allowed(json!({"roles": "dev", "acl": [rule("allow", "dev/a"), rule("deny", "#")]})).await, ["dev/a"]);

    let user = login(&access, None, &token(&json!({"roles": ["dev", "ops"]}))).await.unwrap();
    let denying = user.may_publish("c1", "dev/x", QoS::AtMostOnce, false).rule().unwrap();
    assert_eq!((user.shared_rule(0), user.shared_rule(denying)), (None, Some(("ops", 2))));
    assert!(login(&access, None, &token(&json!({"sub": entry_of_group("dev")}))).await.is_err());
}

/// The client would get a SUBACK, and never a message.
#[tokio::test]
async fn a_group_allows_no_part_of_a_filter_that_the_token_denies_as_a_whole() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    apply(&access, &document(2, vec![group("dev", "dev/#", "line/+/x")])).await;
    let rule = |permission, topic| json!({"permission": permission, "action": "all", "topic": topic});
    for (acl, is_granted) in [
        (json!([rule("deny", "dev/#")]), false),
        (json!([rule("allow", "other"), rule("deny", "#")]), false),
        (json!([rule("allow", "dev/a"), rule("deny", "#")]), true),
        (json!([rule("deny", "dev/x")]), true),
    ] {
        let user = login(&access, None, &token(&json!({"roles": "dev", "acl": acl}))).await.unwrap();
        let in_part = |filter| user.may_subscribe_in_part("c1", &MqttStr::new(filter).unwrap(), QoS::AtMostOnce);
        let answers = [in_part("dev/#"), in_part("+/a"), user.may_receive("c1", &MqttStr::new("dev/a").unwrap())];
        assert_eq!(answers, [is_granted; 3], "{acl}");
    }
}

/// A client of MQTT 3.1.1 would get a PUBACK.
#[tokio::test]
async fn a_group_cannot_have_a_denial_of_the_token_ignored() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let rules = [Rule { effect: Effect::Deny, on_denial: Some(OnDenial::Ignore), ..allow("dev/debug/#") }];
    let portion = Portion { acl: "dev", numbers: "1", rules: &rules };
    let group = User { name: entry_of_group("dev"), ..User::anonymous(vec![]) }.with_portions(&[portion]);
    apply(&access, &document(2, vec![group])).await;
    let rule = |permission, topic| json!({"permission": permission, "action": "all", "topic": topic});
    for (acl, on_denial) in [
        (json!([rule("deny", "dev/#")]), None),
        (json!([rule("allow", "dev/#"), rule("deny", "#")]), Some(OnDenial::Ignore)),
        (json!([rule("deny", "other")]), Some(OnDenial::Ignore)),
    ] {
        let user = login(&access, None, &token(&json!({"roles": "dev", "acl": acl}))).await.unwrap();
        let decision = user.may_publish("c1", "dev/debug/x", QoS::AtLeastOnce, false);
        assert_eq!((decision.is_allowed(), user.on_denial(decision)), (false, on_denial), "{acl}");
    }
}

#[tokio::test]
async fn a_connected_client_follows_the_rules_of_its_groups() {
    let disk = Disk::new();
    let access = open(&disk, None).await;
    let first = login(&access, None, &token(&json!({"roles": ["ops"]}))).await.unwrap();
    let before = document(2, vec![group("ops", "a", "b")]);
    assert_eq!(apply(&access, &before).await.users, 0);
    let second = access.refresh(&first, "c1").unwrap();
    assert!(!may_publish(&first, "a") && may_publish(&second, "a") && second.ends() == first.ends());

    let after = document(3, vec![group("dev", "b", "a"), group("ops", "a", "b")]);
    let changes = Changes::between(&before.users, &after.users).to_json().into();
    let changes =
        AccessChanges { base_revision: 2, base_hash: before.hash(), revision: 3, hash: after.hash(), changes };
    assert_eq!(access.apply_changes(changes).await.revision, 3);
    assert!(Arc::ptr_eq(&second, &access.refresh(&second, "c1").unwrap()), "the rules of others have changed");

    apply(&access, &document(4, vec![group("ops", "b", "line/#")])).await;
    let third = access.refresh(&second, "c1").unwrap();
    assert!(may_publish(&third, "b") && !may_publish(&third, "a") && !may_publish(&third, "line/line-7"));
    apply(&access, &document(5, vec![])).await;
    let fourth = access.refresh(&third, "c1").unwrap();
    assert!(!may_publish(&fourth, "b") && may_publish(&fourth, "line/line-7"));
}
