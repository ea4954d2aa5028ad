//! Rates and bans: clients that send too fast or are unwelcome.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use tokio::time::Instant;

use super::folder;

const SOON: Duration = Duration::from_secs(20);

/// Writes a manifest of one broker that admits clients without a user.
fn write(file: &Path, bans: &str) -> Result<()> {
    let text = format!(
        "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {{name: prod}}\nspec:\n  replicas: 1\n  \
         acl: {{anonymous: true, anonymousRules: [{{allow: [Publish], topics: [\"#\"]}}]}}\n  \
         mqtt: {{rates: {{publishesPerClient: 10}}}}\n  bans: [{bans}]\n"
    );
    Ok(std::fs::write(file, text)?)
}

#[tokio::test]
async fn a_fast_client_is_slowed_down_and_a_banned_one_is_kept_out_without_a_restart() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    write(&file, "")?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (address, pid) = (local.address(0), local.pid(0)?);
    let begin = Instant::now();
    let (mut loud, _) = Client::admitted(&address, &Options::anonymous("loud")).await?;
    for _ in 0..120 {
        assert_eq!(loud.publish("a", "x").await?, ReasonCode::NoMatchingSubscribers);
    }
    // 100 may come at once.
    assert!(begin.elapsed() >= Duration::from_secs(2), "{:?}", begin.elapsed());

    let elsewhere = Options { from: Some(Ipv4Addr::new(127, 0, 0, 2)), ..Options::anonymous("elsewhere") };
    let (mut calm, _) = Client::admitted(&address, &Options::anonymous("calm")).await?;
    Client::admitted(&address, &elsewhere).await?;
    write(&file, "{clientId: loud, reason: too loud}, {address: 127.0.0.2}")?;
    assert_eq!(loud.closed(SOON).await?, Some(ReasonCode::AdministrativeAction));
    assert_eq!(Client::answered(&address, &Options::anonymous("loud")).await?.1.reason, ReasonCode::Banned);
    assert!(Client::open(&address, &elsewhere).await.is_err(), "a banned address gets no answer");
    assert_eq!(calm.publish("a", "x").await?, ReasonCode::NoMatchingSubscribers);
    let counted = "mqtt_broker_connections_rejected_total{reason=\"banned\"} 2";
    // The broker closes the socket of a banned address before it counts it.
    let is_counted = async || local.metrics(0).await.ok()?.lines().any(|line| line == counted).then_some(());
    wait::until("both refusals are counted", SOON, is_counted).await?;
    let log = std::fs::read_to_string(local.log(0))?;
    assert!(log.contains("client id \"loud\" is banned: \"too loud\""), "{log}");

    write(&file, "")?;
    let is_back = async || Client::admitted(&address, &Options::anonymous("loud")).await.ok();
    wait::until("the ban has ended", SOON, is_back).await?;
    assert_eq!(local.pid(0)?, pid, "the broker was not restarted");
    local.stop().await
}
