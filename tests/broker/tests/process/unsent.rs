//! Messages that a connection has held back until its end do not count as sent (docs/adr/0086-unsent-deliveries.md).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_ports};

use super::folder;
use super::listeners::Authority;

const SOON: Duration = Duration::from_secs(20);
/// Seconds after which a command expires.
const EXPIRY: u32 = 2;

/// A job of a share takes the only place of each worker, so the command for it waits in its connection.
#[tokio::test]
async fn a_message_that_was_held_back_expires_or_comes_without_dup_3_3_2_5() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    Authority::new()?.write(&file, 1)?;
    let local = Local::start(&file, &folder.path().join("data"), free_ports(4)?).await?;
    let address = local.listener(0, 0);
    let options = |name| Options { clean_start: false, receive_maximum: Some(1), ..Options::anonymous(name) };
    let (mut publisher, _) = Client::admitted(&address, &Options::anonymous("publisher")).await?;
    for (name, expiry) in [("short", EXPIRY), ("long", 600)] {
        let (mut worker, _) = Client::admitted(&address, &options(name)).await?;
        let jobs = format!("jobs/{name}");
        worker.subscribe(&format!("$share/workers/{jobs}")).await?;
        worker.subscribe(name).await?;
        publisher.publish(&jobs, "job").await?;
        worker.delivery(SOON).await?.context("no job")?;
        publisher.publish_expiring(name, "command", expiry).await?;
        publisher.publish(name, "last").await?;
        worker.leave().await?;
    }
    tokio::time::sleep(Duration::from_secs(EXPIRY.into())).await;
    let job_and_last = [("job", true), ("last", false)];
    for (name, command) in [("short", None), ("long", Some(("command", false)))] {
        let (mut worker, _) = Client::admitted(&address, &options(name)).await?;
        let mut flags = BTreeMap::new();
        while !job_and_last.iter().all(|(payload, _)| flags.contains_key(payload.as_bytes())) {
            let message = worker.delivery(SOON).await?.context("a message is missing")?;
            worker.acknowledge(&message).await?;
            flags.insert(message.payload, message.dup);
        }
        let expected = job_and_last.into_iter().chain(command).map(|(payload, dup)| (payload.into(), dup));
        assert_eq!(flags, expected.collect(), "{name}");
    }
    local.stop().await
}
