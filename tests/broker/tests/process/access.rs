//! Access rules: deny by default, and changes while brokers run.

use std::time::Duration;

use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};

use super::{folder, manifest};

const WITHIN: Duration = Duration::from_secs(5);

async fn refusal(address: &str, options: &Options) -> Result<ReasonCode> {
    Ok(Client::answered(address, options).await?.1.reason)
}

#[tokio::test]
async fn what_no_rule_allows_is_refused_on_every_broker() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 3)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (worker, dispatcher) = (local.password("worker")?, local.password("dispatcher")?);
    for (number, address) in local.addresses().iter().enumerate() {
        assert_eq!(refusal(address, &Options::anonymous("x")).await?, ReasonCode::BadUserNameOrPassword);
        let wrong = Options::new("x", "dispatcher", &worker);
        assert_eq!(refusal(address, &wrong).await?, ReasonCode::BadUserNameOrPassword);
        let unknown = Options::new("x", "somebody", &worker);
        assert_eq!(refusal(address, &unknown).await?, ReasonCode::BadUserNameOrPassword);
        let mut options = Options::new(&format!("deploy.{number}"), "worker", &worker);
        options.clean_start = true;
        let (mut client, _) = Client::admitted(address, &options).await?;
        assert_eq!(client.subscribe("secrets/#").await?, ReasonCode::NotAuthorized);
        assert_eq!(client.subscribe("#").await?, ReasonCode::NotAuthorized);
        assert_eq!(client.publish("jobs/1", "not mine to publish").await?, ReasonCode::NotAuthorized);
        let log = std::fs::read_to_string(local.log(number))?;
        let denials: Vec<&str> = log.lines().filter(|line| line.contains("denied by the access rules")).collect();
        assert!(matches!(denials[..], [line] if line.contains("secrets/#") && line.contains("worker")), "{denials:?}");
        let options = Options::new(&format!("d{number}"), "dispatcher", &dispatcher);
        let (mut client, _) = Client::admitted(address, &options).await?;
        assert_eq!(client.publish("secrets/1", "x").await?, ReasonCode::NotAuthorized);
        assert_eq!(client.subscribe("jobs/#").await?, ReasonCode::NotAuthorized);
        assert_ne!(client.publish("jobs/1", "mine to publish").await?, ReasonCode::NotAuthorized);
        let log = std::fs::read_to_string(local.log(number))?;
        assert!(!["mine to publish", &worker, &dispatcher].iter().any(|secret| log.contains(secret)), "{log}");
        let metrics = local.metrics(number).await?;
        assert!(!["deploy.", "dispatcher", "jobs/", "secrets/"].iter().any(|name| metrics.contains(name)), "{metrics}");
    }
    local.stop().await
}

#[tokio::test]
async fn a_client_that_was_away_gets_nothing_that_the_rules_no_longer_allow() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 3)?;
    let text = std::fs::read_to_string(&file)?;
    let rule = |topics| format!("allow: [Subscribe]\n      topics: [{topics}]");
    let (both, one) = (rule(r#""jobs/#""#), rule(r#""jobs/open/#""#));
    anyhow::ensure!(text.contains(&both), "the example's rule is not as this test expects it");
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let worker = Options::new("deploy.1", "worker", &local.password("worker")?);
    let (mut client, _) = Client::admitted(&local.address(0), &worker).await?;
    for filter in ["jobs/open/#", "jobs/secret/#"] {
        assert_eq!(client.subscribe(filter).await?, ReasonCode::GrantedQos1);
    }
    client.leave().await?;
    let dispatcher = Options::new("dispatcher", "dispatcher", &local.password("dispatcher")?);
    let (mut publisher, _) = Client::admitted(&local.address(1), &dispatcher).await?;
    for topic in ["jobs/secret/1", "jobs/open/1", "jobs/secret/2", "jobs/open/2"] {
        assert_eq!(publisher.publish(topic, "x").await?, ReasonCode::Success);
    }
    std::fs::write(&file, text.replace(&both, &one))?;
    let probe = Options { clean_start: true, ..Options::new("deploy.2", "worker", &local.password("worker")?) };
    let holds = async || {
        let (mut client, _) = Client::admitted(&local.address(2), &probe).await.ok()?;
        (client.subscribe("jobs/secret/#").await.ok()? == ReasonCode::NotAuthorized).then_some(())
    };
    wait::until("the changed rules hold", WITHIN, holds).await?;
    let (mut client, present) = Client::admitted(&local.address(2), &worker).await?;
    assert!(present);
    let mut topics = Vec::new();
    while let Some((topic, _)) = client.message(Duration::from_secs(2)).await? {
        topics.push(topic);
    }
    assert_eq!(topics, ["jobs/open/1", "jobs/open/2"]);
    local.stop().await
}

#[tokio::test]
async fn changed_rules_and_deleted_users_hold_on_every_broker_within_five_seconds() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 3)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let password = local.password("dispatcher")?;
    let mut clients = Vec::new();
    for (number, address) in local.addresses().iter().enumerate() {
        let options = Options::new(&format!("d{number}"), "dispatcher", &password);
        let (mut client, _) = Client::admitted(address, &options).await?;
        assert_eq!(client.publish("extra/1", "x").await?, ReasonCode::NotAuthorized);
        clients.push(client);
    }
    let text = std::fs::read_to_string(&file)?;
    let (before, after) = (
        r#"allow: [Publish]
      topics: ["jobs/#"]"#,
        r#"allow: [Publish]
      topics: ["extra/#"]"#,
    );
    anyhow::ensure!(text.contains(before), "the example's rule is not as this test expects it");
    std::fs::write(&file, text.replace(before, after))?;
    let deadline = tokio::time::Instant::now() + WITHIN;
    for client in &mut clients {
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        let holds = async || {
            let extra = client.publish("extra/1", "x").await.ok()?;
            let jobs = client.publish("jobs/1", "x").await.ok()?;
            let granted = matches!(extra, ReasonCode::Success | ReasonCode::NoMatchingSubscribers);
            (granted && jobs == ReasonCode::NotAuthorized).then_some(())
        };
        wait::until("the changed rules hold", left, holds).await?;
    }
    // Remove the dispatcher, keep the worker.
    let documents: Vec<&str> =
        text.split("\n---\n").filter(|document| !document.contains("name: dispatcher")).collect();
    assert_eq!(documents.len(), 2);
    std::fs::write(&file, documents.join("\n---\n"))?;
    for client in clients {
        let reason = client.closed(WITHIN).await?;
        assert!(reason.is_some_and(|reason| u8::from(reason) >= 0x80), "disconnected with {reason:?}");
    }
    for address in local.addresses() {
        let options = Options::new("d0", "dispatcher", &password);
        assert_eq!(refusal(&address, &options).await?, ReasonCode::BadUserNameOrPassword);
    }
    local.stop().await
}

#[tokio::test]
async fn a_user_that_is_deleted_and_created_again_gets_the_messages_of_the_meantime() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 1)?;
    let text = std::fs::read_to_string(&file)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let address = local.address(0);
    let options = |id, user| local.password(user).map(|password| Options::new(id, user, &password));
    let (mut worker, _) = Client::admitted(&address, &options("deploy.1", "worker")?).await?;
    assert_eq!(worker.subscribe("jobs/#").await?, ReasonCode::GrantedQos1);
    let others: Vec<&str> = text.split("\n---\n").filter(|document| !document.contains("name: worker")).collect();
    std::fs::write(&file, others.join("\n---\n"))?;
    worker.closed(WITHIN).await?;
    let (mut publisher, _) = Client::admitted(&address, &options("dispatcher", "dispatcher")?).await?;
    assert_eq!(publisher.publish("jobs/1", "kept").await?, ReasonCode::Success);
    std::fs::write(&file, text)?;
    let admitted = async || {
        let (client, answer) = Client::answered(&address, &options("deploy.1", "worker").ok()?).await.ok()?;
        (answer.reason == ReasonCode::Success).then_some(client)
    };
    let mut worker = wait::until("the user exists again", 2 * WITHIN, admitted).await?;
    assert_eq!(worker.message(WITHIN).await?, Some(("jobs/1".into(), "kept".into())));
    local.stop().await
}
