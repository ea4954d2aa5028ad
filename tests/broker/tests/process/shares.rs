//! A shared subscription under load: its members come, go and die, and a broker dies.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use covey_codec::ReasonCode;
use covey_codec::packet::Publish;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use futures::future::try_join_all;

use super::crash::is_taken;
use super::{folder, quickstart};

const SHARE: &str = "$share/workers/jobs/#";
/// Messages unless `COVEY_TEST_MESSAGES` says otherwise. The first third is published while nobody comes or goes.
const MESSAGES: u32 = 9_000;
const MEMBERS: usize = 10;
const PUBLISHERS: u32 = 16;
const SOME_BROKER: Duration = Duration::from_secs(30);

#[expect(clippy::disallowed_methods, reason = "a test has no command line of its own")]
fn messages() -> Result<u32> {
    Ok(std::env::var("COVEY_TEST_MESSAGES").map_or(Ok(MESSAGES), |count| count.parse())?)
}

/// What a member does when members come and go.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Habit {
    Stays,
    /// Disconnects and connects again.
    Leaves,
    /// Breaks the connection without an acknowledgement of its last messages.
    Dies,
    /// Reads nothing for a second.
    Sleeps,
}

/// A message: its number, and how often it was published before without an answer.
type Message = (u32, u32);

/// What publishers and members have seen.
#[derive(Debug, Default)]
struct Record {
    /// Messages that were acknowledged to their publisher.
    published: RefCell<BTreeSet<Message>>,
    /// Arrivals of each message, with their DUP flags.
    arrived: RefCell<BTreeMap<Message, Vec<bool>>>,
    /// Messages per member.
    parts: RefCell<[u32; MEMBERS]>,
    /// SUBACKs.
    subscribed: Cell<usize>,
    /// Whether members come and go.
    is_lively: Cell<bool>,
    /// Whether members may end.
    is_over: Cell<bool>,
}

impl Record {
    fn arrived(&self, member: usize, message: &Publish) -> Result<()> {
        let payload = std::str::from_utf8(&message.payload)?;
        let (number, attempt) = payload.split_once(' ').context("no message of this test")?;
        self.arrived.borrow_mut().entry((number.parse()?, attempt.parse()?)).or_default().push(message.dup);
        if let Some(part) = self.parts.borrow_mut().get_mut(member) {
            *part += 1;
        }
        Ok(())
    }

    /// Returns the messages that were acknowledged and have not arrived.
    fn missing(&self) -> Vec<Message> {
        let arrived = self.arrived.borrow();
        self.published.borrow().iter().filter(|message| !arrived.contains_key(message)).copied().collect()
    }
}

/// Publishes the numbers at QoS 1, each until it is acknowledged.
async fn publish(addresses: &[String], options: Options, numbers: Vec<u32>, record: &Record) -> Result<()> {
    let (mut client, _) = Client::anywhere(addresses, &options, SOME_BROKER).await?;
    for number in numbers {
        for attempt in 0.. {
            if is_taken(&client.publish("jobs/n", &format!("{number} {attempt}")).await)? {
                record.published.borrow_mut().insert((number, attempt));
                break;
            }
            (client, _) = Client::anywhere(addresses, &options, SOME_BROKER).await?;
        }
    }
    client.leave().await
}

/// Takes messages of the share until the test is over, over any number of connections.
async fn work(addresses: Vec<String>, options: Options, member: usize, habit: Habit, record: &Record) -> Result<()> {
    while !record.is_over.get() {
        let (mut client, _) = Client::anywhere(&addresses, &options, SOME_BROKER).await?;
        if client.subscribe(SHARE).await.is_ok_and(|code| code == ReasonCode::GrantedQos1) {
            record.subscribed.update(|count| count + 1);
            // Ends with an error when its broker dies.
            drop(take(client, member, habit, record).await);
        }
    }
    Ok(())
}

async fn take(mut client: Client, member: usize, habit: Habit, record: &Record) -> Result<()> {
    let mut taken = 0;
    while !record.is_over.get() {
        let Some(message) = client.delivery(Duration::from_millis(200)).await? else { continue };
        record.arrived(member, &message)?;
        taken += 1;
        let habit = if record.is_lively.get() && taken % 100 == 0 { habit } else { Habit::Stays };
        if habit == Habit::Dies {
            return Ok(());
        }
        client.acknowledge(&message).await?;
        match habit {
            Habit::Leaves => return client.leave().await,
            Habit::Sleeps => tokio::time::sleep(Duration::from_secs(1)).await,
            Habit::Stays | Habit::Dies => {}
        }
    }
    client.leave().await
}

/// Publishes the numbers from several clients and waits until all that was acknowledged has arrived.
async fn publish_all(local: &Local, numbers: std::ops::Range<u32>, record: &Record) -> Result<()> {
    let (addresses, password) = (local.addresses(), local.password("dispatcher")?);
    try_join_all((0..PUBLISHERS).map(|publisher| {
        let options = Options::new(&format!("dispatcher-{publisher}"), "dispatcher", &password);
        let own = numbers.clone().filter(|number| number % PUBLISHERS == publisher).collect();
        publish(&addresses, options, own, record)
    }))
    .await?;
    let arrived = async || record.missing().is_empty().then_some(());
    wait::until("every acknowledged message has arrived", Duration::from_secs(30), arrived).await
}

#[tokio::test]
async fn members_come_go_and_die_and_no_message_is_lost_or_given_to_two() -> Result<()> {
    let messages = messages()?;
    let folder = folder().await?;
    let local = Local::start(&quickstart(), &folder.path().join("data"), free_port()?).await?;
    let (record, password) = (Record::default(), local.password("worker")?);
    let habits = [Habit::Stays, Habit::Dies, Habit::Leaves, Habit::Sleeps, Habit::Dies];
    let members = (0..MEMBERS).zip(habits.into_iter().cycle()).map(|(member, habit)| {
        let mut options = Options::new(&format!("deploy.{member}"), "worker", &password);
        // Half of the sessions are transient.
        options.clean_start = member % 2 == 0;
        let mut addresses = local.addresses();
        addresses.rotate_left(member % 3);
        work(addresses, options, member, habit, &record)
    });
    let run = async {
        let subscribed = async || (record.subscribed.get() == MEMBERS).then_some(());
        wait::until("all members are subscribed", SOME_BROKER, subscribed).await?;
        publish_all(&local, 0..messages / 3, &record).await?;
        let parts = *record.parts.borrow();
        let (least, most) = (parts.iter().min(), parts.iter().max());
        let (least, most) = least.zip(most).context("no members")?;
        assert!(most - least <= messages / 3 / 10 / 10, "the parts differ by more than 10 %: {parts:?}");
        record.is_lively.set(true);
        let kill = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            local.kill_broker(1).map(drop)
        };
        tokio::try_join!(kill, publish_all(&local, messages / 3..messages, &record))?;
        record.is_over.set(true);
        Ok(())
    };
    tokio::try_join!(run, try_join_all(members))?;
    local.stop().await?;
    assert_eq!(record.published.borrow().len(), usize::try_from(messages)?);
    let arrived = record.arrived.into_inner();
    let doubled: Vec<_> = arrived.iter().filter(|(_, dups)| dups.iter().filter(|dup| !**dup).count() > 1).collect();
    assert!(doubled.is_empty(), "arrived twice without DUP: {doubled:?}");
    let again = arrived.values().filter(|dups| dups.len() > 1).count();
    println!("{messages} messages, {again} arrived again with DUP; parts: {:?}", record.parts.into_inner());
    Ok(())
}

/// Brings messages from eight publishers to the worker. Returns the CPU time of the brokers for it.
async fn deliver(local: &Local, publishers: &mut [Client], worker: &mut Client, topic: &str) -> Result<u64> {
    const EACH: usize = 250;
    let before = local.cpu_ticks()?;
    let count = publishers.len() * EACH;
    let publish = try_join_all(publishers.iter_mut().map(async |publisher| {
        for _ in 0..EACH {
            anyhow::ensure!(publisher.publish(topic, "x").await? == ReasonCode::Success);
        }
        Ok(())
    }));
    let receive = async {
        for _ in 0..count {
            worker.message(SOME_BROKER).await?.context("a message is missing")?;
        }
        Ok(())
    };
    tokio::try_join!(publish, receive)?;
    Ok(local.cpu_ticks()? - before)
}

#[tokio::test]
async fn a_delivery_of_a_share_costs_little_more_than_another() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&quickstart(), &folder.path().join("data"), free_port()?).await?;
    let (password, dispatcher) = (local.password("worker")?, local.password("dispatcher")?);
    let mut workers = Vec::new();
    for (client, filter) in [("deploy.plain", "jobs/plain"), ("deploy.shared", "$share/g/jobs/shared")] {
        let (mut worker, _) = Client::admitted(&local.address(0), &Options::new(client, "worker", &password)).await?;
        assert_eq!(worker.subscribe(filter).await?, ReasonCode::GrantedQos1);
        workers.push(worker);
    }
    let [plain, shared] = &mut workers[..] else { unreachable!() };
    let mut publishers = Vec::new();
    for number in 0..8 {
        let options = Options::new(&format!("dispatcher-{number}"), "dispatcher", &dispatcher);
        publishers.push(Client::admitted(&local.address(number % 3), &options).await?.0);
    }
    let (mut for_plain, mut for_shared) = (0, 0);
    for _ in 0..4 {
        for_plain += deliver(&local, &mut publishers, plain, "jobs/plain").await?;
        for_shared += deliver(&local, &mut publishers, shared, "jobs/shared").await?;
    }
    println!("CPU time for the same messages: {for_plain} ticks, over a share {for_shared}");
    assert!(for_shared * 10 <= for_plain * 13, "more than 1.3 times: {for_shared} against {for_plain}");
    local.stop().await
}
