//! HAProxy with the script and the configuration that the operator writes: here by `covey local --proxy`.

mod pod;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use covey_codec::ReasonCode;
use covey_operator::alerts::samples::Samples;
use covey_operator::scrape;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, binary, free_ports};
use covey_tests::{Result, wait};
use tokio::net::TcpStream;
use tokio::process::Command;

use super::crash::{publish_all, receive_all, subscribe};
use super::listeners::{Authority, LISTENERS, presented, tunnel};
use super::{folder, quickstart};

const SOON: Duration = Duration::from_secs(30);
const LIMIT: Duration = Duration::from_mins(2);
const MESSAGES: u32 = 500;

/// Returns the manifest of a cluster that admits clients without a user, with more of its spec.
fn anonymous(replicas: u32, more: &str) -> String {
    format!(
        "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {{name: prod}}\nspec: {{replicas: {replicas}, \
         acl: {{anonymous: true, anonymousRules: [{{allow: [Publish], topics: ['#']}}]}}, {more}}}\n"
    )
}

/// Starts `covey local --proxy`.
async fn start(file: &Path, folder: &Path) -> Result<Local> {
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" --proxy"#]).arg(binary()?);
    // The path gets into the configuration of HAProxy.
    Local::start_by(command, file, &folder.join("it's $data"), free_ports(4)?).await
}

/// Returns a field of what the program has printed about HAProxy.
fn reported(local: &Local, field: &str) -> Result<String> {
    let value = local.ready.pointer(&format!("/clusters/0/proxy/{field}"));
    Ok(value.and_then(|value| value.as_str()).context("not in the report")?.to_owned())
}

/// Returns the values of a metric of HAProxy, which it must have.
async fn metric(port: u16, name: &str) -> Result<Vec<f64>> {
    let page = String::from_utf8(scrape::get("127.0.0.1", port, "/metrics?no-maint=", SOON).await?)?;
    // HAProxy sends chunks even to a client of HTTP/1.0.
    let page: String = page.split("\r\n").filter(|part| usize::from_str_radix(part, 16).is_err()).collect();
    let samples = Samples::parse(page.as_bytes())?;
    anyhow::ensure!(!samples.all(name).is_empty(), "HAProxy has no {name}");
    Ok(samples.all(name).iter().map(|sample| sample.value).collect())
}

/// Waits until HAProxy has this many brokers for each listener.
async fn has_brokers(local: &Local, count: f64) -> Result<()> {
    let port = reported(local, "http")?.parse::<std::net::SocketAddr>()?.port();
    let has_them = async || {
        let mut counts = metric(port, "haproxy_backend_active_servers").await.ok()?;
        counts.dedup();
        (counts == [count]).then_some(())
    };
    wait::until("HAProxy has found out which brokers are ready", SOON, has_them).await
}

/// Waits until the log says that a change was refused.
async fn is_refused(log: &Path) -> Result<()> {
    let says = async || std::fs::read_to_string(log).ok()?.contains("refused, those in force stay").then_some(());
    wait::until("the log says that the change is refused", SOON, says).await
}

/// Fails if one of the clients has lost its connection.
async fn all_are_served(clients: &mut [Client]) -> Result<()> {
    for client in clients {
        assert_eq!(client.publish("a", "x").await.context("a client is dropped")?, ReasonCode::NoMatchingSubscribers);
    }
    Ok(())
}

/// Returns whether the log of a broker has a new connection with this text.
fn has_opened(local: &Local, ordinal: usize, text: &str) -> bool {
    let log = std::fs::read_to_string(local.log(ordinal)).unwrap_or_default();
    log.lines().any(|line| line.contains("connection opened") && line.contains(text))
}

#[tokio::test]
async fn clients_behind_haproxy_keep_their_address_and_lose_no_message_with_a_broker() -> Result<()> {
    let folder = folder().await?;
    let local = start(&quickstart(), folder.path()).await?;
    has_brokers(&local, 3.0).await?;
    let address = reported(&local, "addresses/0")?;
    let addresses = [address.clone()];
    let dispatcher = Options::new("dispatcher", "dispatcher", &local.password("dispatcher")?);
    let worker = Options::new("deploy.docer.wps.cn", "worker", &local.password("worker")?);
    Client::anywhere(&addresses, &dispatcher, SOON).await?.0.leave().await?;
    subscribe(&address, &worker).await?;

    let worker = Options { from: Some(Ipv4Addr::new(127, 0, 0, 7)), ..worker };
    let publish = publish_all(addresses.to_vec(), dispatcher, 0..MESSAGES);
    let receive = receive_all(&addresses, &worker, usize::try_from(MESSAGES)?);
    let kill = async {
        let has_worker = |ordinal: &usize| has_opened(&local, *ordinal, "127.0.0.7");
        let home = wait::until("a log has the address of the worker", SOON, async || (0..3).find(has_worker)).await?;
        local.kill_broker(home)?;
        let moved = async || (0..3).find(|ordinal| *ordinal != home && has_worker(ordinal));
        wait::until("the worker is connected to another broker", SOON, moved).await
    };
    let all = async { tokio::join!(receive, kill, publish) };
    let (received, moved, published) = tokio::time::timeout(LIMIT, all).await?;
    moved?;
    published?;
    let (arrivals, lost) = received?;
    assert_eq!(arrivals, (0..MESSAGES).collect::<Vec<_>>(), "first arrivals are in the order of publishing");
    assert_eq!(lost, 0, "every reconnect finds the session");
    local.stop().await?;
    assert!(TcpStream::connect(&address).await.is_err(), "HAProxy ends with the program");
    Ok(())
}

#[tokio::test]
async fn bans_and_rates_behind_haproxy_hit_the_address_of_the_client() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, anonymous(1, "bans: [{address: 127.0.0.2}], mqtt: {rates: {connectionsPerAddress: 1}}"))?;
    let local = start(&file, folder.path()).await?;
    let address = reported(&local, "addresses/0")?;
    let is_answered = async |host: u8| {
        let options = Options { from: Some(Ipv4Addr::new(127, 0, 0, host)), ..Options::anonymous("a") };
        Client::open(&address, &options).await.is_ok()
    };
    assert!(is_answered(3).await && !is_answered(2).await);
    wait::until("a hasty address is refused", SOON, async || (!is_answered(3).await).then_some(())).await?;
    for _ in 0..5 {
        assert!(is_answered(4).await, "another address has its own rate");
    }
    let stopped = local.pause_program()?;
    local.kill_broker(0)?;
    has_brokers(&local, 0.0).await?;
    drop(stopped);
    local.crash().await?;
    wait::until("HAProxy ends with a killed program", SOON, async || TcpStream::connect(&address).await.err()).await?;
    Ok(())
}

#[tokio::test]
async fn haproxy_ends_tls_follows_the_certificate_and_sends_a_client_id_to_the_same_broker() -> Result<()> {
    let (folder, authority) = (folder().await?, Authority::new()?);
    let file = folder.path().join("cluster.yaml");
    let proxy = "spec:\n  proxy: {terminateTls: [mqtts], stickyByClientId: [mqtt, mqtts]}\n";
    let renewed = || anyhow::Ok(authority.manifest(3)?.replace("spec:\n", proxy));
    std::fs::write(&file, renewed()?)?;
    let local = start(&file, folder.path()).await?;
    let (mut clients, mut tunnels) = (vec![], vec![]);
    for (position, (protocol, has_tls, has_web_socket)) in LISTENERS.into_iter().enumerate() {
        let to = reported(&local, &format!("addresses/{position}"))?;
        let address = tunnel(to, has_tls, has_web_socket, authority.client.clone()).await?;
        clients.push(Client::admitted(&address, &Options::anonymous(protocol)).await?.0);
        tunnels.push(address);
    }
    // Not a multiple of three, with which brokers that take turns would get the same ids again.
    let ids: Vec<String> = (10..26).map(|number| format!("device-{number}")).collect();
    let visit = async || {
        has_brokers(&local, 3.0).await?;
        for address in tunnels.iter().take(2) {
            for id in ids.iter().chain(&ids) {
                Client::admitted(address, &Options::anonymous(id)).await?.0.leave().await?;
            }
        }
        anyhow::Ok(())
    };
    visit().await?;

    let secure = reported(&local, "addresses/1")?;
    let before = presented(&secure, &authority).await?;
    let (one, other) = (renewed()?, renewed()?);
    let (certificate, key) = one.split_once("tls.key").zip(other.split_once("tls.key")).context("no key")?;
    std::fs::write(&file, [certificate.0, key.1].join("tls.key"))?;
    is_refused(Path::new(&reported(&local, "log")?)).await?;
    assert_eq!(presented(&secure, &authority).await?, before, "the key is that of another certificate");
    std::fs::write(&file, one)?;
    let is_new = async || presented(&secure, &authority).await.ok().filter(|now| *now != before);
    wait::until("the new certificate is presented", SOON, is_new).await?;
    visit().await?;
    all_are_served(&mut clients).await?;
    presented(&local.listener(0, 1), &authority).await.context("the broker's own port keeps its TLS")?;

    let homes = |id: &String| (0..3).filter(|ordinal| has_opened(&local, *ordinal, id)).collect::<Vec<_>>();
    assert_eq!(ids.iter().map(homes).collect::<BTreeSet<_>>(), [vec![0], vec![1], vec![2]].into());
    drop(clients);
    local.stop().await
}
