//! Small packets that make a broker do much at once. What it holds for that does not grow with the number of filters or shares.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::packet::{
    Publish, PublishProperties, Subscribe, SubscribeProperties, Subscription, SubscriptionOptions,
};
use covey_codec::{MqttStr, Packet, PacketId, QoS};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};

use super::folder;
use super::memory::{memory, resident};

/// A broker with one shard, whose connections may hold 64 MiB. Its memory watermark is at [`GROWTH`], and so hides no missing bound.
/// `QUEUED` stands for the length of a queue.
const MANIFEST: &str = "
apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  replicas: 1
  shards: 1
  resources: {requests: {memory: 256Mi}, limits: {memory: 512Mi}}
  mqtt: {maxRetainedBytes: 1Mi}
  sessions: {maxQueuedMessages: QUEUED}
  acl: {anonymous: true, anonymousRules: [{allow: [Publish, Subscribe], topics: ['#']}]}
";
/// Growth in bytes that the broker is allowed. It needs up to 200 MiB for these attacks, and 450 to 1,400 MiB without its bounds.
const GROWTH: u64 = 320 << 20;
/// Longest wait for a packet. The broker works for all attackers meanwhile.
const PATIENCE: Duration = Duration::from_mins(2);

/// Starts a broker whose queues take this many messages, runs the attack, and checks the highest memory.
async fn survives(queued: u32, attack: impl AsyncFn(&str) -> Result<()>) -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, MANIFEST.replace("QUEUED", &queued.to_string()))?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let pid = local.pid(0)?;
    let before = resident(pid)?;
    attack(&local.address(0)).await?;
    let grown = memory(pid, "VmHWM:")?.saturating_sub(before) >> 20;
    ensure!(grown < GROWTH >> 20, "the broker grew by {grown} MiB");
    local.crash().await
}

/// Connects durable sessions whose client ids have 1,024 bytes.
async fn attackers(address: &str, count: usize) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for number in 0..count {
        let options = Options { clean_start: false, ..Options::anonymous(&format!("{number:01024}")) };
        clients.push(Client::admitted(address, &options).await?.0);
    }
    Ok(clients)
}

/// Sends a SUBSCRIBE at QoS 1. Filters other than shares have No Local.
async fn subscribe(client: &mut Client, filters: impl IntoIterator<Item = String>) -> Result<()> {
    let mut subscriptions = Vec::new();
    for filter in filters {
        let no_local = !filter.starts_with("$share");
        let options = SubscriptionOptions { qos: QoS::AtLeastOnce, no_local, ..SubscriptionOptions::default() };
        subscriptions.push(Subscription { filter: MqttStr::new(&filter)?, options });
    }
    let (packet_id, properties) = (PacketId::new(1).context("a packet id")?, SubscribeProperties::default());
    client.send(&Packet::Subscribe(Subscribe { packet_id, properties, subscriptions })).await
}

async fn expect_granted(client: &mut Client) -> Result<()> {
    loop {
        if let Packet::SubAck(answer) = client.packet(PATIENCE).await? {
            ensure!(answer.reasons.iter().all(|reason| !reason.is_error()), "a filter is refused");
            return Ok(());
        }
    }
}

async fn next_message(client: &mut Client) -> Result<Publish> {
    loop {
        if let Packet::Publish(message) = client.packet(PATIENCE).await? {
            return Ok(message);
        }
    }
}

async fn retain(address: &str, topics: impl IntoIterator<Item = String>) -> Result<()> {
    let (mut publisher, _) = Client::admitted(address, &Options::anonymous("publisher")).await?;
    for topic in topics {
        ensure!(!publisher.retain(&topic, "x").await?.is_error());
    }
    publisher.leave().await
}

/// Returns the 1,024 filters that match all topics of ten levels which begin with nine levels `a`.
fn wildcards() -> impl Iterator<Item = String> {
    let level = |bits: u16, level: u16| if bits >> level & 1 == 0 { "a/" } else { "+/" };
    let paths = (0..512).map(move |bits| (0..9).map(|number| level(bits, number)).collect::<String>());
    paths.flat_map(|path| ["+", "#"].map(|last| format!("{path}{last}")))
}

/// Lets this many sessions subscribe to all [`wildcards`] at once, until each has a message.
async fn subscribe_to_wildcards(address: &str, sessions: usize) -> Result<()> {
    let mut clients = attackers(address, sessions).await?;
    for client in &mut clients {
        subscribe(client, wildcards()).await?;
    }
    for client in &mut clients {
        next_message(client).await?;
    }
    Ok(())
}

#[tokio::test]
async fn thousands_of_searches_among_long_topics_take_little_memory() -> Result<()> {
    survives(1000, async |address| {
        let long = (0..4).map(|number| format!("{number}{}", "x".repeat(64_000)));
        retain(address, long.chain(["z/9999".into()])).await?;
        for mut client in attackers(address, 1).await? {
            subscribe(&mut client, (0..10_000).map(|number| format!("+/{number}"))).await?;
            ensure!(next_message(&mut client).await?.topic == "z/9999");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn thousands_of_filters_whose_retained_messages_wait_take_little_memory() -> Result<()> {
    survives(2, async |address| {
        retain(address, ["a/".repeat(9) + "a"]).await?;
        subscribe_to_wildcards(address, 150).await
    })
    .await
}

#[tokio::test]
async fn retained_messages_are_read_no_faster_than_they_are_committed() -> Result<()> {
    survives(1000, async |address| {
        retain(address, ["a/".repeat(9) + &"x".repeat(64_000)]).await?;
        subscribe_to_wildcards(address, 60).await
    })
    .await
}

#[tokio::test]
async fn a_share_that_a_packet_repeats_is_joined_once() -> Result<()> {
    survives(1000, async |address| {
        let mut clients = attackers(address, 30).await?;
        for client in &mut clients {
            subscribe(client, vec!["$share/g/a".to_owned(); 10_000]).await?;
        }
        for client in &mut clients {
            expect_granted(client).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_message_on_disk_is_not_read_for_thousands_of_shares_at_once() -> Result<()> {
    survives(1000, async |address| {
        let (mut clients, payload) = (attackers(address, 41).await?, "x".repeat(200_000));
        for (number, client) in clients.iter_mut().enumerate() {
            let (topic, shares) = if number == 0 { ("fill", 1) } else { ("t", 64) };
            subscribe(client, (0..shares).map(|share| format!("$share/{number}-{share}/{topic}"))).await?;
            expect_granted(client).await?;
        }
        let (mut publisher, _) = Client::admitted(address, &Options::anonymous("publisher")).await?;
        // The first ones fill the cache of the shard.
        for topic in std::iter::repeat_n("fill", 90).chain(["t"]) {
            ensure!(!publisher.publish(topic, &payload).await?.is_error());
        }
        for client in &mut clients {
            // Its message, or the end of its connection.
            drop(client.packet(PATIENCE).await);
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_user_properties_of_a_message_are_charged_for_each_receiver() -> Result<()> {
    survives(1000, async |address| {
        let mut clients = Vec::new();
        for number in 0..400 {
            let (mut client, _) = Client::admitted(address, &Options::anonymous(&number.to_string())).await?;
            client.subscribe("t").await?;
            clients.push(client);
        }
        let (mut publisher, _) = Client::admitted(address, &Options::anonymous("publisher")).await?;
        // The first ones are sent and never acknowledged, so the others wait.
        for count in [0; 128].into_iter().chain([256; 55]) {
            let properties =
                PublishProperties { user_properties: vec![Default::default(); count], ..Default::default() };
            let (topic, packet_id) = (MqttStr::new("t")?, PacketId::new(1));
            let message = Publish { topic, qos: QoS::AtLeastOnce, packet_id, properties, ..Publish::default() };
            publisher.send(&Packet::Publish(message)).await?;
            ensure!(matches!(publisher.packet(PATIENCE).await?, Packet::PubAck(_)));
        }
        Ok(())
    })
    .await
}
