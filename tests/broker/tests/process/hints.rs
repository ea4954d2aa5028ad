//! What brokers tell clients about the cluster: `$SYS` topics, and where to go when a broker stops.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use covey_codec::ReasonCode;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};

use super::folder;

const LIMIT: Duration = Duration::from_mins(1);
const MANIFEST: &str = r##"apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  replicas: 3
  acl: {anonymous: true, anonymousRules: [{allow: [Subscribe], topics: ["#", "$SYS/brokers/+/clients/#"]}]}
  service: {perBroker: {enabled: true, hostTemplate: "mqtt-{ordinal}.example.org"}}
  rollout: {drain: {serverReference: true}}
"##;

#[tokio::test]
async fn a_client_hears_of_all_brokers_and_is_referred_to_another_when_its_own_stops() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, MANIFEST)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (mut client, _) = Client::admitted(&local.address(0), &Options::anonymous("watch")).await?;
    assert_eq!(client.subscribe("$SYS/#").await?, ReasonCode::NotAuthorized, "the rule # does not cover it");
    for filter in ["#", "$SYS/brokers/+/clients/connected"] {
        assert_eq!(client.subscribe(filter).await?, ReasonCode::GrantedQos1);
    }
    let expected = [(0, 1), (1, 0), (2, 0)]
        .map(|(ordinal, clients)| (format!("$SYS/brokers/prod-{ordinal}/clients/connected"), clients.to_string()));
    let mut heard = BTreeSet::new();
    for _ in 0..12 {
        if heard.len() < expected.len() {
            heard.insert(client.message(LIMIT).await?.context("a message of a broker")?);
        }
    }
    assert_eq!(heard, expected.into());

    local.stop_broker(0)?;
    let disconnect = client.disconnected(LIMIT).await?.context("a DISCONNECT")?;
    let server = disconnect.properties.server_reference.context("a Server Reference")?;
    assert_eq!(disconnect.reason, ReasonCode::UseAnotherServer);
    assert!(["mqtt-1.example.org", "mqtt-2.example.org"].contains(&server.as_str()), "{server}");
    local.stop().await
}
