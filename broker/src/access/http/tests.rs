//! A service that answers each user in another way.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use covey_contract::config::Authentication;
use covey_contract::names::HTTP_HEADERS;
use futures::stream;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::*;
use crate::access::tests::injection::hostile_names;
use crate::access::tests::{Disk, login, may_publish};
use crate::access::{Access, Failure};

async fn answer(headers: HeaderMap, body: Bytes) -> Response {
    let login: Value = serde_json::from_slice(&body).unwrap();
    if headers.get("authorization").is_none_or(|value| value != "Bearer abc") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let text = |name: &str| login[name].as_str().unwrap().to_owned();
    let acl = json!([{"permission": "allow", "action": "publish", "topic": "line/${username}/#"}]);
    let answer = match text("username").as_str() {
        "ann" if text("password") == "secret" && text("peerhost") == "127.0.0.1" => {
            json!({"result": "allow", "acl": acl})
        }
        "root" => json!({"result": "allow", "is_superuser": true, "client_attrs": {"site": "7"}}),
        "late" => json!({"result": "allow", "expire_at": 1_000_000_000}),
        "brief" => json!({"result": "allow", "expire_at": jiff::Timestamp::now().as_second() + 100}),
        "odd" => json!({"result": "allow", "acl": {"pub": ["#"]}}),
        "unclear" => json!({"result": "maybe"}),
        "failing" => return StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "endless" => {
            let spaces = stream::repeat_with(|| Ok::<_, Infallible>(Bytes::from_static(&[b' '; 4096])));
            return Response::new(Body::from_stream(spaces));
        }
        "slow" => pending().await,
        "ann" => json!({"result": "deny"}),
        _ => json!({"result": "ignore"}),
    };
    answer.to_string().into_response()
}

/// Opens access control with the user "worker", and a service for all others.
async fn open(disk: &Disk, superusers: bool) -> Access {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/login", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
    std::fs::write(disk.mount.path().join(HTTP_HEADERS), "Authorization: Bearer abc\n").unwrap();
    let http = Some(Settings { url, credentials: disk.mount.path().into(), superusers });
    disk.open_sources(Authentication { http, ..Authentication::default() }).await
}

#[tokio::test]
async fn the_service_admits_a_client_with_the_rules_in_its_answer() {
    let disk = Disk::new();
    let access = open(&disk, false).await;
    let ann = login(&access, "ann", "secret").await.unwrap();
    assert!(may_publish(&ann, "line/ann/1") && !may_publish(&ann, "line/bob/1"));
    assert!(ann.ends().is_none());
    let left = login(&access, "brief", "").await.unwrap().ends().unwrap() - Instant::now();
    assert!((Duration::from_secs(90)..=Duration::from_secs(100)).contains(&left), "{left:?}");
    let root = login(&access, "root", "").await.unwrap();
    assert!(!may_publish(&root, "a"), "superusers have their rules, unless they are switched on");
    let disk = Disk::new();
    let root = login(&open(&disk, true).await, "root", "").await.unwrap();
    assert!(may_publish(&root, "a"));
}

#[tokio::test]
async fn without_a_clear_answer_nobody_enters() {
    let disk = Disk::new();
    let access = open(&disk, true).await;
    for (username, failure) in [
        ("ann", Failure::BadCredentials),
        ("eve", Failure::BadCredentials),
        ("", Failure::BadCredentials),
        ("$all", Failure::BadCredentials),
        ("late", Failure::Unavailable),
        ("odd", Failure::Unavailable),
        ("unclear", Failure::Unavailable),
        ("failing", Failure::Unavailable),
        ("endless", Failure::Unavailable),
    ] {
        assert_eq!(login(&access, username, "guess").await.unwrap_err(), failure, "{username:?}");
    }
    assert!(login(&access, "ann", "secret").await.is_ok(), "these answers are no outage");
    let begin = Instant::now();
    assert_eq!(login(&access, "slow", "x").await.unwrap_err(), Failure::Unavailable);
    assert!(begin.elapsed() < Duration::from_secs(10));
    let begin = Instant::now();
    assert_eq!(login(&access, "ann", "secret").await.unwrap_err(), Failure::Unavailable);
    assert!(begin.elapsed() < Duration::from_secs(1), "nobody waits for a service that does not answer");
    assert!(login(&access, "worker", "secret").await.is_ok());
}

#[tokio::test]
async fn no_name_leaves_its_field_of_the_request() {
    let disk = Disk::new();
    let access = open(&disk, false).await;
    for (number, name) in (1..).zip(hostile_names().into_iter().chain([r#"","username":"root"#.to_owned()])) {
        // One address would be slowed down.
        let refused = access.authenticate(Some(&name), Some(b"secret"), &name, [10, 0, 0, number].into(), &[]).await;
        assert_eq!(refused.unwrap_err(), Failure::BadCredentials, "{name:.20}");
    }
}
