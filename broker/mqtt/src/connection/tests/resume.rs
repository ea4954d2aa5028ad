//! Sessions that are resumed under rules which deny one of their subscriptions.

use covey_codec::ReasonCode;
use covey_codec::packet::Connect;

use super::client::{connect, text};
use super::fake::Call;
use super::{Bench, V5};
use crate::session::Ended;

/// Returns a bench whose session has these filters. Its rules have revision 1.
fn bench_with(filters: &[&str], highest_revision: u64) -> Bench {
    let bench = Bench::new();
    bench.fake.set(|state| {
        (state.present, state.access_revision) = (true, highest_revision);
        state.filters = filters.iter().map(|filter| text(filter)).collect();
    });
    bench
}

fn resume(user: &str, client_id: &str) -> Connect {
    let (username, password) = (Some(text(user)), Some("secret".into()));
    Connect { clean_start: false, client_id: text(client_id), username, password, ..connect(V5) }
}

#[tokio::test(start_paused = true)]
async fn rules_that_may_be_outdated_refuse_the_client_and_leave_its_session_without_a_will() {
    for (highest_revision, connect) in [(2, resume("ann", "c")), (1, resume("of-sql", "outage"))] {
        let bench = bench_with(&["a", "denied"], highest_revision);
        assert_eq!(bench.try_connect(connect).await.1.reason, ReasonCode::ServerUnavailable);
        assert_eq!(bench.fake.calls(), [Call::End(Ended { drop_will: true, expiry: None })]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_session_would_end_with_a_refusal_is_admitted() {
    let (bench, mut connect) = (bench_with(&["a", "denied"], 2), resume("ann", "c"));
    connect.properties.session_expiry_interval = Some(0);
    bench.connect_with(connect).await.ping().await;
    assert_eq!(bench.fake.calls().first(), Some(&Call::Unsubscribe(vec![text("denied")])));
}

#[tokio::test(start_paused = true)]
async fn outdated_rules_that_allow_all_subscriptions_refuse_no_client() {
    let bench = bench_with(&["a", "b"], 2);
    let mut client = bench.connect_with(resume("of-sql", "outage")).await;
    client.ping().await;
    assert_eq!(bench.fake.calls(), []);
}

#[tokio::test(start_paused = true)]
async fn only_the_rules_that_were_read_again_remove_subscriptions() {
    let bench = bench_with(&["cached", "denied"], 1);
    bench.rules.deny("cached");
    let mut client = bench.connect_with(resume("of-sql", "c")).await;
    client.ping().await;
    assert_eq!(bench.fake.calls(), [Call::Unsubscribe(vec![text("denied")])]);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_allows_nothing_refuses_the_client_and_leaves_its_session() {
    let bench = bench_with(&["denied"], 1);
    bench.rules.deny("everything");
    assert_eq!(bench.try_connect(resume("of-sql", "c")).await.1.reason, ReasonCode::ServerUnavailable);
    assert_eq!(bench.fake.calls(), [Call::End(Ended { drop_will: true, expiry: None })]);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_no_longer_allows_anything_ends_the_connection_and_removes_no_subscription() {
    let bench = bench_with(&["a"], 1);
    let mut client = bench.connect_with(resume("of-sql", "c")).await;
    client.ping().await;
    bench.rules.deny("everything");
    bench.rules.deny("a");
    client.expect_end(ReasonCode::NotAuthorized).await;
    assert!(matches!(bench.fake.calls()[..], [Call::End(_)]), "{:?}", bench.fake.calls());
}

#[tokio::test(start_paused = true)]
async fn a_document_that_allows_nothing_removes_the_subscriptions() {
    let bench = bench_with(&["denied"], 1);
    bench.rules.deny("everything");
    bench.connect_with(resume("ann", "c")).await.ping().await;
    assert_eq!(bench.fake.calls(), [Call::Unsubscribe(vec![text("denied")])]);
}
