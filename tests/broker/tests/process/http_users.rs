//! Clients whom an HTTP service admits.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::folder;

const WITHIN: Duration = Duration::from_secs(20);
/// Behaviour of the service.
const RIGHT: u8 = 0;
/// It reads the request and says nothing.
const SILENT: u8 = 1;
/// Its answer is a page for people.
const WRONG: u8 = 2;
/// Its answer has no end.
const ENDLESS: u8 = 3;
/// It admits the user and names no rules.
const NO_RULES: u8 = 4;

fn manifest(port: u16) -> String {
    format!(
        r#"apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {{name: prod}}
spec:
  replicas: 1
  authentication:
    http: {{url: "http://127.0.0.1:{port}/mqtt", secretName: users}}
---
apiVersion: v1
kind: Secret
metadata: {{name: users}}
stringData: {{headers: "Authorization: Bearer abc"}}
"#
    )
}

/// Answers one request and closes the connection.
async fn answer(mut stream: TcpStream, behaviour: u8) -> Result<()> {
    let mut request = String::new();
    // The body is JSON without another brace, and ends the request.
    while !request.ends_with('}') {
        let mut bytes = [0; 4096];
        let count = stream.read(&mut bytes).await?;
        anyhow::ensure!(count > 0, "the request has no end: {request}");
        request.push_str(std::str::from_utf8(bytes.get(..count).context("what was read")?)?);
    }
    let is_authorized = request.to_lowercase().contains("authorization: bearer abc");
    let body = match behaviour {
        _ if !is_authorized => r#"{"result": "deny"}"#,
        WRONG => "<html>Welcome</html>",
        _ if !request.contains(r#""username":"ann""#) => r#"{"result": "ignore"}"#,
        _ if !request.contains(r#""password":"open sesame""#) => r#"{"result": "deny"}"#,
        NO_RULES => r#"{"result": "allow"}"#,
        _ => r#"{"result": "allow", "acl": [{"permission": "allow", "action": "all", "topic": "line/${username}/#"}]}"#,
    };
    match behaviour {
        SILENT => std::future::pending().await,
        ENDLESS => {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            // Until the broker closes the connection.
            while stream.write_all(&[b' '; 4096]).await.is_ok() {}
        }
        _ => {
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            stream.write_all(format!("{head}{body}").as_bytes()).await?;
        }
    }
    Ok(())
}

async fn serve(listener: TcpListener, behaviour: Arc<AtomicU8>) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(answer(stream, behaviour.load(Ordering::Relaxed)));
    }
}

fn ann(password: &str) -> Options {
    Options { clean_start: true, ..Options::new("c1", "ann", password) }
}

async fn reason(local: &Local, options: &Options) -> Result<ReasonCode> {
    Ok(Client::open(&local.address(0), options).await?.1.reason)
}

/// Waits until the gauge of sources that do not answer has this value.
async fn is_down(local: &Local, value: u8) -> Result<()> {
    let line = format!("\nmqtt_broker_auth_source_down{{source=\"http\"}} {value}\n");
    let shown = async || local.metrics(0).await.ok()?.contains(&line).then_some(());
    wait::until("the metric shows whether the service answers", WITHIN, shown).await
}

/// Starts a service and a broker that asks it. Also returns the behaviour of the service, and its task.
async fn start(folder: &Path) -> Result<(Local, Arc<AtomicU8>, JoinHandle<()>)> {
    let (file, listener) = (folder.join("cluster.yaml"), TcpListener::bind("127.0.0.1:0").await?);
    std::fs::write(&file, manifest(listener.local_addr()?.port()))?;
    let behaviour = Arc::new(AtomicU8::new(RIGHT));
    let service = tokio::spawn(serve(listener, behaviour.clone()));
    Ok((Local::start(&file, &folder.join("data"), free_port()?).await?, behaviour, service))
}

#[tokio::test]
async fn an_http_service_admits_clients_and_only_its_clear_answer_does() -> Result<()> {
    let folder = folder().await?;
    let (local, behaviour, service) = start(folder.path()).await?;

    let (mut client, _) = Client::admitted(&local.address(0), &ann("open sesame")).await?;
    assert_eq!(client.subscribe("line/ann/#").await?, ReasonCode::GrantedQos1);
    assert_eq!(client.publish("line/bob/1", "x").await?, ReasonCode::NotAuthorized);
    let eve = Options::new("c2", "eve", "open sesame");
    for options in [ann("guess"), eve] {
        assert_eq!(reason(&local, &options).await?, ReasonCode::BadUserNameOrPassword);
    }
    let other = Options { clean_start: true, ..Options::new("c3", "ann", "open sesame") };
    for lie in [WRONG, ENDLESS] {
        behaviour.store(lie, Ordering::Relaxed);
        assert_eq!(reason(&local, &other).await?, ReasonCode::ServerUnavailable, "{lie}");
    }

    behaviour.store(SILENT, Ordering::Relaxed);
    assert_eq!(reason(&local, &other).await?, ReasonCode::ServerUnavailable);
    is_down(&local, 1).await?;
    assert_ne!(
        client.publish("line/ann/1", "x").await?,
        ReasonCode::NotAuthorized,
        "a connected client keeps its rules"
    );
    behaviour.store(RIGHT, Ordering::Relaxed);
    is_down(&local, 0).await?;
    assert_eq!(reason(&local, &other).await?, ReasonCode::Success);
    service.abort();
    is_down(&local, 1).await?;
    local.stop().await
}

#[tokio::test]
async fn a_session_loses_no_subscription_and_no_message_to_an_answer_without_rules() -> Result<()> {
    let folder = folder().await?;
    let (local, behaviour, _service) = start(folder.path()).await?;
    let (address, worker) = (local.address(0), Options { clean_start: false, ..ann("open sesame") });
    let (mut client, _) = Client::admitted(&address, &worker).await?;
    assert_eq!(client.subscribe("line/ann/jobs").await?, ReasonCode::GrantedQos1);
    drop(client);
    behaviour.store(NO_RULES, Ordering::Relaxed);
    assert_eq!(reason(&local, &worker).await?, ReasonCode::ServerUnavailable);
    behaviour.store(RIGHT, Ordering::Relaxed);
    let (mut publisher, _) = Client::admitted(&address, &Options::new("c2", "ann", "open sesame")).await?;
    assert_eq!(publisher.publish("line/ann/jobs", "queued").await?, ReasonCode::Success);
    let (mut client, _) = Client::admitted(&address, &worker).await?;
    assert_eq!(client.message(WITHIN).await?, Some(("line/ann/jobs".into(), "queued".into())));
    local.stop().await
}
