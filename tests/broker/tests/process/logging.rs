//! Log settings of the manifest reach brokers that run, and strangers cannot flood the log.

use std::time::Duration;

use covey_contract::config::Config;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{folder, manifest};

const SOON: Duration = Duration::from_secs(20);

#[tokio::test]
async fn level_and_format_change_without_a_restart() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 1)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let pid = local.pid(0)?;
    let log = local.config(0).with_file_name("log");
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
    let log = local.config(0).with_file_name("log");
    local.stop().await?;
    let lines = std::fs::read_to_string(log)?.matches("tls handshake failed").count() as u64;
    let most = 100 + 10 * (began.elapsed().as_secs() + 1);
    assert!((100..=most).contains(&lines), "{lines} lines, at most {most} expected");
    Ok(())
}
