//! The files of the access document are replaced one after the other, or for one broker after the other.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::ReasonCode;
use covey_contract::access::{Document, INDEX_KEY, Index, SharedUser, User, checksum};
use covey_contract::config::Config;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::wait::until;

use super::by_hand::{Broker, kill_and_keep_down};
use super::{folder, manifest, series};

const LIMIT: Duration = Duration::from_secs(30);
const REVISION: &str = "mqtt_broker_acl_revision";
/// The part with the dispatcher.
const FIRST: &str = "users-0.json";
/// The part with the worker.
const SECOND: &str = "users-1.json";

fn read(mount: &Path) -> Result<Document> {
    let index = Index::parse(&fs::read(mount.join(INDEX_KEY))?)?;
    Ok(Document::from_files(&index, |key| fs::read(mount.join(key)).ok())?)
}

/// Writes some of the files of a document. Each user has a part of its own, as if the document were large.
fn write(mount: &Path, document: &Document, keys: &[&str]) -> Result<()> {
    let mut files: BTreeMap<String, Vec<u8>> =
        [FIRST, SECOND].map(String::from).into_iter().zip(document.parts(1)).collect();
    let parts = files.iter().map(|(key, bytes)| (key.clone(), checksum(bytes))).collect();
    files.insert(INDEX_KEY.into(), Index { format: document.format, revision: document.revision, parts }.to_json());
    for key in keys {
        fs::write(mount.join(key), files.get(*key).context("the document has no such part")?)?;
    }
    Ok(())
}

/// Returns the next revision. Both parts differ: the rules cover `extra/#` too, and the worker loses client ids.
fn changed(document: &Document) -> Document {
    let change = |user: &SharedUser| {
        let mut user = User::clone(user);
        for rule in &mut user.rules {
            rule.topics.push("extra/#".into());
        }
        if user.name == "worker" {
            user.client_id_pattern = Some("deploy.kept*".into());
        }
        SharedUser::from(user)
    };
    let users = document.users.iter().map(change).collect();
    Document { format: document.format, revision: document.revision + 1, users }
}

async fn is_enforced(local: &Local, document: &Document) -> Result<()> {
    let look = async || (series::<u64>(local, 0, REVISION).await == [document.revision]).then_some(());
    until("the complete set is enforced", LIMIT, look).await
}

/// Waits until the broker has read the files and found that this part does not belong to the index.
async fn waits_for_part(local: &Local, key: &str) -> Result<()> {
    let log = local.log(0);
    let text = format!("part {key} of the access Secret is missing or does not match its checksum");
    until(&text, LIMIT, async || fs::read_to_string(&log).ok()?.contains(&text).then_some(())).await
}

/// Fails unless a job reaches all workers over the connections that they have.
async fn deliver(dispatcher: &mut Client, workers: &mut [&mut Client], job: &str) -> Result<()> {
    let reason = dispatcher.publish("jobs/1", job).await?;
    ensure!(reason == ReasonCode::Success, "the job {job:?} got {reason:?}");
    for worker in workers {
        let message = worker.message(LIMIT).await.with_context(|| format!("a worker is evicted at {job:?}"))?;
        ensure!(message.as_ref().is_some_and(|(_, payload)| payload == job), "{message:?} in place of {job:?}");
    }
    Ok(())
}

#[tokio::test]
async fn half_updated_access_files_evict_no_client_and_the_complete_set_takes_effect() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let (address, mount) = (local.address(0), Config::load(&local.config(0))?.paths.access);
    // It would replace the files, and send its own document to the broker.
    let paused = local.pause_program()?;
    let mut old = read(&mount)?;
    assert_eq!(old.users.iter().map(|user| user.name.as_str()).collect::<Vec<_>>(), ["dispatcher", "worker"]);
    old.revision += 1;
    write(&mount, &old, &[FIRST, SECOND, INDEX_KEY])?;
    is_enforced(&local, &old).await?;

    let options = Options::new("dispatcher", "dispatcher", &local.password("dispatcher")?);
    let (mut dispatcher, _) = Client::admitted(&address, &options).await?;
    let password = local.password("worker")?;
    let (mut kept, _) = Client::admitted(&address, &Options::new("deploy.kept.1", "worker", &password)).await?;
    let (mut ousted, _) = Client::admitted(&address, &Options::new("deploy.ousted", "worker", &password)).await?;
    for worker in [&mut kept, &mut ousted] {
        assert_eq!(worker.subscribe("jobs/#").await?, ReasonCode::GrantedQos1);
    }

    let new = changed(&old);
    write(&mount, &new, &[FIRST, INDEX_KEY])?;
    waits_for_part(&local, SECOND).await?;
    deliver(&mut dispatcher, &mut [&mut kept, &mut ousted], "one part is old").await?;
    assert_eq!(dispatcher.publish("extra/1", "x").await?, ReasonCode::NotAuthorized, "the new part is enforced alone");

    fs::remove_file(mount.join(FIRST))?;
    write(&mount, &new, &[SECOND])?;
    waits_for_part(&local, FIRST).await?;
    deliver(&mut dispatcher, &mut [&mut kept, &mut ousted], "one part is missing").await?;
    assert_eq!(series::<u64>(&local, 0, REVISION).await, [old.revision]);

    write(&mount, &new, &[FIRST])?;
    is_enforced(&local, &new).await?;
    assert_eq!(ousted.closed(LIMIT).await?, Some(ReasonCode::NotAuthorized));
    let is_allowed = async || dispatcher.publish("extra/1", "x").await.ok().filter(|reason| !reason.is_error());
    until("the new rule holds for the connected dispatcher", LIMIT, is_allowed).await?;
    deliver(&mut dispatcher, &mut [&mut kept], "the set is complete").await?;
    drop((paused, dispatcher, kept));
    local.stop().await
}

#[tokio::test]
async fn a_broker_with_an_older_document_takes_no_subscription_and_no_message_from_a_session() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 3)?, &folder.path().join("data"), free_port()?).await?;
    let (file, all) = (local.config(2), [FIRST, SECOND, INDEX_KEY]);
    let mut config = Config::load(&file)?;
    let mount = std::mem::replace(&mut config.paths.access, folder.path().join("mount-of-2"));
    fs::create_dir(&config.paths.access)?;
    let paused = kill_and_keep_down(&local, &[2]).await?;
    let mut behind = Broker::start(&config, &file.with_file_name("behind.yaml"), 2)?;
    behind.becomes_ready(&local, 2).await?;
    let new = changed(&read(&mount)?);
    write(&mount, &new, &all)?;
    is_enforced(&local, &new).await?;

    let worker = Options::new("deploy.kept.1", "worker", &local.password("worker")?);
    let (mut client, _) = Client::admitted(&local.address(0), &worker).await?;
    assert_eq!(client.subscribe("extra/#").await?, ReasonCode::GrantedQos1);
    client.leave().await?;
    let dispatcher = Options::new("dispatcher", "dispatcher", &local.password("dispatcher")?);
    let (mut dispatcher, _) = Client::admitted(&local.address(0), &dispatcher).await?;
    assert_eq!(dispatcher.publish("extra/1", "queued").await?, ReasonCode::Success);
    let is_refused = async || {
        let (_, answer) = Client::open(&local.address(2), &worker).await.ok()?;
        assert_eq!(answer.reason, ReasonCode::ServerUnavailable);
        behind.said().contains("another node has newer rules").then_some(())
    };
    until("the broker says why it refuses the worker", LIMIT, is_refused).await?;

    write(&config.paths.access, &new, &all)?;
    let (mut client, present) = Client::admitted(&local.address(2), &worker).await?;
    assert!(present);
    assert_eq!(dispatcher.publish("extra/1", "later").await?, ReasonCode::Success);
    for job in ["queued", "later"] {
        assert_eq!(client.message(LIMIT).await?, Some(("extra/1".into(), job.into())));
    }
    drop((client, dispatcher));
    behind.stop().await?;
    drop(paused);
    local.stop().await
}
