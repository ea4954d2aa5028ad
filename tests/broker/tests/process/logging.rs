//! Log settings of the manifest reach brokers that run, strangers cannot flood the log, and its reader cannot stop a broker.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, binary, free_port};
use covey_tests::{Result, wait};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::by_hand::{Broker, kill_and_keep_down};
use super::{folder, manifest, series};

const SOON: Duration = Duration::from_secs(20);

#[tokio::test]
async fn level_and_format_change_without_a_restart() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 1)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let pid = local.pid(0)?;
    let log = local.log(0);
    let lines = || std::fs::read_to_string(&log).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>();
    let options = Options::new("dispatcher", "dispatcher", &local.password("dispatcher")?);
    let (early, _) = Client::admitted(&local.address(0), &options).await?;
    let opened =
        async || lines().iter().any(|line| line.contains("connection opened") && !line.starts_with('{')).then_some(());
    wait::until("a line of text", SOON, opened).await?;

    let text = std::fs::read_to_string(&file)?;
    let with = |logging: &str| std::fs::write(&file, text.replacen("spec:\n", &format!("spec:\n  {logging}\n"), 1));
    with("logging: {format: Json}")?;
    let json = |message: &str| {
        let all = lines().into_iter().filter_map(|line| serde_json::from_str::<Value>(&line).ok());
        all.into_iter().find(|line| line["fields"]["message"] == message)
    };
    wait::until("a line in JSON", SOON, async || json("log settings changed")).await?;
    // Its span is older than the format.
    early.leave().await?;
    let closed = wait::until("the end of the connection", SOON, async || json("connection closed")).await?;
    assert_eq!(closed["span"]["client_id"], "dispatcher", "{closed}");

    with("logging: {level: Error}")?;
    let silent = async || {
        let before = lines().len();
        let (client, _) = Client::admitted(&local.address(0), &options).await.ok()?;
        client.leave().await.ok()?;
        (lines().len() == before).then_some(())
    };
    wait::until("no line about a client", SOON, silent).await?;
    assert_eq!(local.pid(0)?, pid, "the broker was not restarted");
    local.stop().await
}

#[tokio::test]
async fn refusals_on_the_peer_port_write_a_burst_of_lines_and_then_ten_a_second() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let port = Config::load(&local.config(0))?.peers.port;
    let began = Instant::now();
    for _ in 0..2000 {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(b"not TLS").await?;
        // Ends when the broker has closed or reset the connection.
        stream.read_to_end(&mut Vec::new()).await.ok();
    }
    let log = local.log(0);
    local.stop().await?;
    let lines = std::fs::read_to_string(log)?.matches("tls handshake failed").count() as u64;
    let most = 100 + 10 * (began.elapsed().as_secs() + 1);
    assert!((100..=most).contains(&lines), "{lines} lines, at most {most} expected");
    Ok(())
}

#[tokio::test]
async fn a_broker_whose_log_is_not_read_serves_and_reports_the_dropped_lines_afterwards() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let options = Options::new("dispatcher", "dispatcher", &local.password("dispatcher")?);
    let paused = kill_and_keep_down(&local, &[0]).await?;
    let (mut reader, mut writer) = std::io::pipe()?;
    let (config, file) = (Config::load(&local.config(0))?, folder.path().join("piped.yaml"));
    let mut broker = Broker::start_with(&binary()?, &config, &file, 0, writer.try_clone()?.into())?;
    broker.becomes_ready(&local, 0).await?;

    while poll(&mut [PollFd::new(&writer, PollFlags::OUT)], Some(&Timespec::default()))? > 0 {
        writer.write_all(&[b'\n'; rustix::pipe::PIPE_BUF])?;
    }
    for _ in 0..5 {
        Client::admitted(&local.address(0), &options).await?.0.leave().await?;
    }

    let mut said = Vec::new();
    let is_reported = async || {
        let bytes = rustix::io::ioctl_fionread(&reader).ok()?;
        reader.by_ref().take(bytes).read_to_end(&mut said).ok()?;
        String::from_utf8_lossy(&said).contains("log lines were dropped").then_some(())
    };
    wait::until("the report of dropped lines", SOON, is_reported).await?;
    broker.stop().await?;
    drop(paused);
    local.stop().await
}

/// Returns a ClientHello whose server name is no DNS name: `bytes` control characters.
fn hello_with_invalid_name(bytes: usize) -> Vec<u8> {
    let sized = |width: usize, body: Vec<u8>| [body.len().to_be_bytes().split_at(8 - width).1, &body].concat();
    let name = [vec![0], sized(2, vec![1; bytes])].concat();
    let extensions = sized(2, [vec![0, 0], sized(2, sized(2, name))].concat());
    // Version, random, no session id, one cipher suite, no compression (RFC 8446, section 4.1.2).
    let hello = [vec![3, 3], vec![0; 32], vec![0], vec![0, 2, 0x13, 1], vec![1, 0], extensions].concat();
    [vec![22, 3, 1], sized(2, [vec![1], sized(3, hello)].concat())].concat()
}

#[tokio::test]
async fn the_server_name_of_a_stranger_is_not_logged() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let mut stream = TcpStream::connect(("127.0.0.1", Config::load(&local.config(0))?.peers.port)).await?;
    stream.write_all(&hello_with_invalid_name(10_000)).await?;
    stream.read_to_end(&mut Vec::new()).await.ok();
    let log = local.log(0);
    let refused = async || std::fs::read_to_string(&log).ok().filter(|log| log.contains("tls handshake failed"));
    let longest = wait::until("the refusal is logged", SOON, refused).await?.lines().map(str::len).max();
    assert!(longest < Some(2000), "a line has {longest:?} bytes");
    local.stop().await
}

#[tokio::test]
async fn lost_messages_and_refused_filters_leave_few_lines_and_a_client_id_forges_none() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    let text = "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {name: prod}\nspec:\n  replicas: 1\n  shards: 1\n  \
        acl: {anonymous: true, anonymousRules: [{allow: [Publish, Subscribe], topics: [\"#\"]}]}\n  \
        sessions: {maxQueuedMessages: 100, maxSubscriptions: 1}\n";
    std::fs::write(&file, text)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (address, forger) = (local.address(0), Options { clean_start: false, ..Options::anonymous("a\nforged") });
    let (mut subscriber, _) = Client::admitted(&address, &forger).await?;
    assert_eq!(subscriber.subscribe("jobs").await?, ReasonCode::GrantedQos1);
    assert_eq!(subscriber.subscribe("more").await?, ReasonCode::QuotaExceeded);
    subscriber.leave().await?;
    let (mut publisher, _) = Client::admitted(&address, &Options::anonymous("publisher")).await?;
    let began = Instant::now();
    for _ in 0..150 {
        publisher.publish("jobs", "job").await?;
    }
    let most = 1 + began.elapsed().as_secs() / 10;
    Client::admitted(&address, &forger).await?;
    Client::admitted(&address, &Options { clean_start: true, ..forger }).await?;

    let ended = r#"mqtt_broker_messages_dropped_total{qos="1",reason="session_ended"}"#;
    let is_counted = async || (series::<u64>(&local, 0, ended).await == [100]).then_some(());
    wait::until("the discarded messages are counted", SOON, is_counted).await?;
    let log = std::fs::read_to_string(local.log(0))?;
    let count = |text: &str| log.matches(text).count() as u64;
    assert!((1..=most).contains(&count("full queues did not take messages")), "{log}");
    assert_eq!(count(r#"missed messages client_id="a\nforged" missed=50"#), 1, "{log}");
    assert_eq!(count(r#"has ended with messages in its queue owner="a\nforged" count=100"#), 1, "{log}");
    assert_eq!((count("subscriptions refused"), count("\nforged")), (1, 0), "{log}");
    local.stop().await
}
