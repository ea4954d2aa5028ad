//! Quotas, flapping, wills and reviews of an `MqttUser`, from the manifest to a running broker.

use std::path::Path;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_contract::names;
use covey_contract::proto::ReviewRequest;
use covey_operator::admin::Credentials;
use covey_operator::inspect::Brokers;
use covey_operator::peer_ca::Authority;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};

use super::folder;

const SOON: Duration = Duration::from_secs(20);

fn write(file: &Path, topics: &str) -> Result<()> {
    let text = format!(
        r#"apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {{name: prod}}
spec:
  replicas: 1
  mqtt: {{flapping: {{connectsPerMinute: 2}}}}
  acl: {{anonymous: true, anonymousRules: [{{allow: [Subscribe], topics: ["+"]}}]}}
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {{name: line}}
spec:
  clusterRef: {{name: prod}}
  quotas: {{connections: 2}}
  acl: [{{allow: [Publish, Subscribe], topics: [{topics}]}}]
"#
    );
    Ok(std::fs::write(file, text)?)
}

/// Connects to the admin port as the operator does.
fn brokers(local: &Local) -> Result<Brokers> {
    let config = Config::load(&local.config(0))?;
    let read = |file| std::fs::read_to_string(config.paths.peer_tls.with_file_name("peer-ca").join(file));
    let (ca, cluster_uid) = (read(names::TLS_CERT)?, config.cluster.uid);
    let leaf =
        Authority::from_pem(&ca, &read(names::TLS_KEY)?)?.issue_operator(&cluster_uid, jiff::Timestamp::now())?;
    let broker = ("prod-0".to_owned(), config.peers.host, config.peers.admin_port);
    Ok(Brokers::new(std::iter::once(broker), &Credentials { cluster_uid, ca, leaf })?)
}

async fn shows(local: &Local, metric: &str) -> Result<()> {
    wait::until(metric, SOON, async || local.metrics(0).await.ok()?.contains(metric).then_some(())).await
}

#[tokio::test]
async fn a_review_names_the_client_that_a_change_affects_and_its_waiting_will_is_discarded() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    write(&file, "a, b")?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (address, password) = (local.address(0), local.password("line")?);
    let line = |client_id| Options::new(client_id, "line", &password);
    let (mut watcher, _) = Client::admitted(&address, &Options::anonymous("watcher")).await?;
    watcher.subscribe("+").await?;
    let mut clients = vec![];
    for name in ["a", "b"] {
        let (mut client, _) = Client::admitted(&address, &Options { will: Some(name), ..line(name) }).await?;
        assert_eq!(client.subscribe(&format!("$share/all/{name}")).await?, ReasonCode::GrantedQos1);
        clients.push(client);
    }
    assert_eq!(Client::answered(&address, &line("c")).await?.1.reason, ReasonCode::QuotaExceeded);

    let proposed_rules = Some(r#"[{"effect": "Allow", "actions": ["Subscribe"], "topics": ["b"]}]"#.into());
    let request = ReviewRequest { username: "line".into(), proposed_rules, ..ReviewRequest::default() };
    let reply = brokers(&local)?.review(&request).await?;
    assert_eq!((reply.affected_clients, reply.affected_client_ids), (1, vec!["a".to_owned()]));

    // Both wills are allowed when their connections end, and are due when a clean start ends their sessions.
    drop(clients);
    shows(&local, r#"mqtt_broker_connections_closed_total{reason="lost"} 2"#).await?;
    write(&file, "b")?;
    shows(&local, "mqtt_broker_acl_revision 2").await?;
    Client::admitted(&address, &Options { clean_start: true, ..line("a") }).await?;
    shows(&local, r#"mqtt_broker_messages_dropped_total{qos="1",reason="not_allowed"} 1"#).await?;
    Client::admitted(&address, &Options { clean_start: true, ..line("b") }).await?;
    assert_eq!(watcher.message(SOON).await?, Some(("b".into(), "gone".into())));

    assert_eq!(Client::answered(&address, &line("a")).await?.1.reason, ReasonCode::Banned, "its third connection");
    local.stop().await
}
