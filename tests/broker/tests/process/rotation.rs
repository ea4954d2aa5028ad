//! A password and the certificate of a listener are replaced while a thousand clients use them.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::crowd::{allow_many_sockets, deliver_until};
use covey_tests::local::{Local, free_ports};
use covey_tests::{Result, wait};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::folder;
use super::listeners::{Authority, presented, tunnel};

const CLIENTS: usize = 1000;
const LIMIT: Duration = Duration::from_secs(30);

/// Returns a manifest with a new certificate, and a user with this password.
fn manifest(authority: &Authority, password: &str) -> Result<String> {
    Ok(format!(
        r"{}---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {{name: device}}
spec:
  clusterRef: {{name: prod}}
  authentication: {{password: {{secretRef: {{name: device}}, overlap: 1h}}}}
  acl: [{{allow: [Subscribe], topics: [jobs]}}]
---
apiVersion: v1
kind: Secret
metadata: {{name: device, labels: {{covey.io/user: device}}}}
stringData: {{password: {password}}}
",
        authority.manifest(3)?
    ))
}

/// Connects durable subscribers over TLS, a third of them to each broker.
async fn subscribers(local: &Local, authority: &Authority) -> Result<Vec<Client>> {
    let tunnels = (0..3).map(|ordinal| tunnel(local.listener(ordinal, 1), true, false, authority.client.clone()));
    let tunnels = try_join_all(tunnels).await?;
    let subscribe = async |(number, address): (usize, &String)| {
        let (mut client, _) =
            Client::admitted(address, &Options::new(&format!("d{number}"), "device", "first")).await?;
        ensure!(client.subscribe("jobs").await? == ReasonCode::GrantedQos1);
        Ok(client)
    };
    futures::stream::iter((0..CLIENTS).zip(tunnels.iter().cycle())).map(subscribe).buffered(12).try_collect().await
}

#[tokio::test]
async fn a_password_and_a_certificate_are_replaced_under_a_thousand_clients() -> Result<()> {
    let (folder, authority) = (folder().await?, Authority::new()?);
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, manifest(&authority, "first")?)?;
    let local = Local::start(&file, &folder.path().join("data"), free_ports(4)?).await?;
    let mut subscribers = subscribers(&local, &authority).await?;
    let (mut publisher, _) = Client::admitted(&local.address(0), &Options::anonymous("publisher")).await?;
    let (before, is_done) = (presented(&local.listener(0, 1), &authority).await?, Cell::new(false));

    let load = deliver_until(&is_done, &mut publisher, &mut subscribers);
    let rotation = async {
        std::fs::write(&file, manifest(&authority, "second")?)?;
        let begin = Instant::now();
        for address in (0..3).map(|ordinal| local.listener(ordinal, 1)) {
            let is_new = async || presented(&address, &authority).await.ok().filter(|now| *now != before);
            wait::until("the new certificate is presented", LIMIT, is_new).await?;
        }
        let took = begin.elapsed();
        for address in local.addresses() {
            let enter = async |password| Client::admitted(&address, &Options::new("late", "device", password)).await;
            wait::until("the new password is accepted", LIMIT, async || enter("second").await.ok()).await?;
            enter("first").await.context("the previous password")?;
        }
        is_done.set(true);
        Ok(took)
    };
    let (jobs, took) = tokio::try_join!(Box::pin(load), Box::pin(rotation))?;
    println!("{jobs} jobs reached each of {CLIENTS} clients; all brokers had the new certificate after {took:?}");
    drop(subscribers);
    local.stop().await
}
