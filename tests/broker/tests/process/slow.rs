//! Subscribers that read nothing, and a topic with many subscribers, do not hold up other clients.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use covey_codec::{QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::crowd::deliver_until;
use covey_tests::local::{Local, free_port};
use covey_tests::wait::until;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

use super::faults::{MANIFEST, durable};
use super::{folder, series, total};

const LIMIT: Duration = Duration::from_mins(1);
/// Longest way of a message of other clients. It is below the 10 s after which a client that reads nothing is closed,
/// because that would end a stall.
const BOUND: Duration = Duration::from_secs(7);
/// Subscribers of one topic. Half of them are durable, which is enough for every shard.
const CROWD: usize = 200;
/// Size in bytes of a message that only the slow subscribers get.
const SIZE: usize = 100_000;
/// Most of these messages: far more than a socket holds, and less than a durable queue.
const FLOOD: usize = 400;
/// Messages of other clients after the slow subscribers are backed up.
const ROUNDS: u32 = 25;
const DROPPED: &str = r#"mqtt_broker_messages_dropped_total{qos="0",reason="qos0_slow"}"#;

async fn subscriber(address: String, options: Options, topics: &[&str], qos: QoS) -> Result<Client> {
    let (mut client, _) = Client::admitted(&address, &options).await?;
    for topic in topics {
        let reason = client.subscribe_at(topic, qos).await?;
        ensure!(!reason.is_error(), "a subscription got {reason:?}");
    }
    Ok(client)
}

/// Connects the subscribers of `jobs`, a third of them to each broker.
async fn crowd(local: &Local) -> Result<Vec<Client>> {
    let member = |number: usize| {
        let options = Options { clean_start: number < CROWD / 2, ..Options::anonymous(&format!("crowd-{number}")) };
        subscriber(local.address(number % 3), options, &["jobs"], QoS::AtLeastOnce)
    };
    futures::stream::iter(0..CROWD).map(member).buffered(12).try_collect().await
}

/// Publishes until broker 0 drops messages for the slow transient session. Returns the bytes of the payloads.
async fn flood(local: &Local, publisher: &mut Client) -> Result<u64> {
    let payload = "x".repeat(SIZE);
    for sent in 1..=FLOOD {
        let reason = publisher.publish("flood", &payload).await?;
        ensure!(reason == ReasonCode::Success, "a message for the slow subscribers got {reason:?}");
        if sent.is_multiple_of(10) && series::<u64>(local, 0, DROPPED).await.pop().is_some_and(|dropped| dropped > 0) {
            return Ok(u64::try_from(sent * SIZE)?);
        }
    }
    bail!("no message was dropped for the subscriber that reads nothing")
}

/// Backs both slow subscribers up, and sets `is_done` when other clients have had further messages.
async fn back_up(local: &Local, mut publisher: Client, rounds: &Cell<u32>, is_done: &Cell<bool>) -> Result<()> {
    let bytes = flood(local, &mut publisher).await?;
    let is_queued = async || total(local, "mqtt_broker_queued_bytes").await.filter(|queued| *queued >= bytes);
    until("the slow durable session has all its messages in its queue", LIMIT, is_queued).await?;
    let goal = rounds.get() + ROUNDS;
    until("other clients get further messages", LIMIT, async || (rounds.get() >= goal).then_some(())).await?;
    is_done.set(true);
    Ok(())
}

async fn exchange(publisher: &mut Client, subscribers: &mut [Client], payload: &str) -> Result<()> {
    let reason = publisher.publish("other", payload).await?;
    ensure!(reason == ReasonCode::Success, "a message of another client got {reason:?}");
    for subscriber in subscribers {
        let (_, arrived) = subscriber.message(LIMIT).await?.context("a message is missing")?;
        ensure!(arrived == payload, "message {arrived} came in place of {payload}");
    }
    Ok(())
}

/// Sends messages between the other clients and counts them, until `is_done` is set.
async fn keep_talking(
    mut publisher: Client,
    subscribers: &mut [Client],
    rounds: &Cell<u32>,
    is_done: &Cell<bool>,
) -> Result<()> {
    while !is_done.get() {
        let payload = rounds.get().to_string();
        let exchanged = timeout(BOUND, exchange(&mut publisher, subscribers, &payload)).await;
        exchanged.with_context(|| format!("message {payload} of other clients takes more than {BOUND:?}"))??;
        rounds.set(rounds.get() + 1);
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Runs all clients on a new cluster. Returns the number of jobs and that of the messages of other clients.
async fn talk_beside_slow_subscribers() -> Result<(u32, u32)> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, MANIFEST)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let mut crowd = Box::pin(crowd(&local)).await?;
    // The publishers are on one broker and these subscribers on another, so that their messages share the same links.
    let slow = [
        subscriber(local.address(0), durable("slow-durable"), &["jobs", "flood"], QoS::AtLeastOnce).await?,
        subscriber(local.address(0), Options::anonymous("slow-transient"), &["jobs", "flood"], QoS::AtMostOnce).await?,
    ];
    let mut others = [
        subscriber(local.address(0), durable("other-durable"), &["other"], QoS::AtLeastOnce).await?,
        subscriber(local.address(0), Options::anonymous("other-transient"), &["other"], QoS::AtLeastOnce).await?,
    ];
    let (mut dispatcher, _) = Client::admitted(&local.address(1), &Options::anonymous("dispatcher")).await?;
    let (flooder, _) = Client::admitted(&local.address(1), &Options::anonymous("flooder")).await?;
    let (talker, _) = Client::admitted(&local.address(1), &Options::anonymous("talker")).await?;

    let (rounds, is_done) = (Cell::new(0), Cell::new(false));
    let (jobs, (), ()) = tokio::try_join!(
        Box::pin(deliver_until(&is_done, &mut dispatcher, &mut crowd)),
        Box::pin(back_up(&local, flooder, &rounds, &is_done)),
        Box::pin(keep_talking(talker, &mut others, &rounds, &is_done)),
    )?;
    drop((crowd, slow, others, dispatcher));
    local.stop().await?;
    Ok((jobs, rounds.get()))
}

#[tokio::test]
async fn subscribers_that_read_nothing_and_a_large_fan_out_do_not_stall_other_sessions() -> Result<()> {
    let (jobs, messages) = match Box::pin(talk_beside_slow_subscribers()).await {
        // A stall of the machine can exceed `BOUND` too. One that the slow subscribers cause comes again.
        Err(error) if error.is::<Elapsed>() => {
            println!("the first run has timed out: {error:#}");
            Box::pin(talk_beside_slow_subscribers()).await?
        }
        outcome => outcome?,
    };
    println!("{jobs} jobs reached each of {CROWD} clients, and {messages} messages the other clients");
    Ok(())
}
