//! Enhanced authentication and re-authentication (3.15, 4.12), with the method ASK of the fake rules.

use covey_codec::ReasonCode::{ContinueAuthentication as CONTINUE, ReAuthenticate as AGAIN};
use covey_codec::packet::{Auth, AuthProperties, Connect};
use covey_codec::{Packet, QoS, ReasonCode};
use tokio::time::Instant;

use super::client::{Client, connect, publish, subscribe, text};
use super::fake::Call;
use super::{Bench, Limits, SECOND, V5, limits};

fn auth_by(method: &str, reason: ReasonCode, data: &str) -> Packet {
    let (authentication_method, authentication_data) = (Some(text(method)), Some(data.to_owned().into()));
    let properties = AuthProperties { authentication_method, authentication_data, ..AuthProperties::default() };
    Packet::Auth(Auth { reason, properties })
}

fn auth(reason: ReasonCode, data: &str) -> Packet {
    auth_by("ASK", reason, data)
}

/// Returns a client of the user ann that has been asked for its password.
async fn challenged(bench: &Bench) -> Client {
    let mut connect = Connect { keep_alive: 0, ..connect(V5) };
    connect.properties.authentication_method = Some(text("ASK"));
    connect.properties.authentication_data = Some("ann".into());
    let mut client = bench.socket(V5);
    client.send(Packet::Connect(Box::new(connect))).await;
    assert_eq!(client.recv().await, auth(CONTINUE, "password?"));
    client
}

async fn admitted(bench: &Bench) -> Client {
    let mut client = challenged(bench).await;
    client.send(auth(CONTINUE, "secret")).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
    client
}

async fn reauthenticate(client: &mut Client, name: &str, password: &str) {
    client.send(auth(AGAIN, name)).await;
    assert_eq!(client.recv().await, auth(CONTINUE, "password?"));
    // Other packets go on meanwhile.
    client.ping().await;
    client.send(auth(CONTINUE, password)).await;
}

#[tokio::test(start_paused = true)]
async fn challenge_and_connack_have_the_method_of_connect_4_12_0_5() {
    let mut client = challenged(&Bench::new()).await;
    client.send(auth(CONTINUE, "secret")).await;
    let properties = client.connack().await.properties;
    assert_eq!(properties.authentication_method, Some(text("ASK")));
    assert_eq!(properties.authentication_data, Some("hello".into()));
    client.ping().await;
}

#[tokio::test(start_paused = true)]
async fn only_the_right_answer_to_a_challenge_opens_a_session_4_12_0_4() {
    for (answer, code) in [
        (auth(CONTINUE, "guess"), ReasonCode::BadUserNameOrPassword),
        (auth(AGAIN, "secret"), ReasonCode::ProtocolError),
        (auth_by("OTHER", CONTINUE, "secret"), ReasonCode::ProtocolError),
        (Packet::Publish(publish(QoS::AtMostOnce, 0)), ReasonCode::ProtocolError),
        (auth(CONTINUE, &"x".repeat(5000)), ReasonCode::PacketTooLarge),
    ] {
        let bench = Bench::with(Limits { max_packet_size: 8192, ..limits() });
        let mut client = challenged(&bench).await;
        client.send(answer).await;
        assert_eq!(client.connack().await.reason, code);
        client.expect_close().await;
        assert_eq!(bench.fake.calls(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_ban_holds_for_the_user_that_an_exchange_proves() {
    let bench = Bench::new();
    bench.rules.ban("ann");
    let mut client = challenged(&bench).await;
    client.send(auth(CONTINUE, "secret")).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Banned);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_answers_no_challenge_takes_no_slot_and_is_closed() {
    let bench = Bench::with(Limits { max_connections: 1, ..limits() });
    let (mut silent, mut late) = (challenged(&bench).await, challenged(&bench).await);
    let _connected = admitted(&bench).await;
    late.send(auth(CONTINUE, "secret")).await;
    assert_eq!(late.connack().await.reason, ReasonCode::QuotaExceeded);
    assert_eq!(silent.expect_close().await.as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_reauthentication_replaces_the_rights_and_their_end() {
    let bench = Bench::new();
    *bench.rules.ends.lock() = Some(Instant::now() + 10 * SECOND);
    let mut client = admitted(&bench).await;
    client.send(subscribe(1, &[("t", QoS::AtMostOnce)])).await;
    client.suback().await;
    *bench.rules.ends.lock() = Some(Instant::now() + 100 * SECOND);
    bench.rules.denied.lock().push("t".into());
    reauthenticate(&mut client, "ann", "secret").await;
    assert_eq!(client.recv().await, auth(ReasonCode::Success, "hello"));
    assert!(bench.fake.calls().contains(&Call::Unsubscribe(vec![text("t")])));
    assert_eq!(client.expect_end(ReasonCode::MaximumConnectTime).await.as_secs(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_reauthentication_allows_no_further_records_of_denials() {
    let bench = Bench::new();
    let mut client = admitted(&bench).await;
    for _ in 0..10 {
        reauthenticate(&mut client, "ann", "secret").await;
        assert_eq!(client.recv().await, auth(ReasonCode::Success, "hello"));
        client.send(subscribe(1, &[("denied", QoS::AtMostOnce)])).await;
        client.suback().await;
    }
    assert_eq!(bench.rules.recorded.lock().len(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_reauthentication_that_fails_or_proves_another_user_closes_4_12_1_2() {
    for (name, password) in [("ann", "guess"), ("bob", "secret")] {
        let mut client = admitted(&Bench::new()).await;
        reauthenticate(&mut client, name, password).await;
        client.expect_end(ReasonCode::NotAuthorized).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reauthentication_begins_with_0x19_and_the_method_of_connect_4_12_1_1() {
    for packet in [auth(CONTINUE, "ann"), auth_by("OTHER", AGAIN, "ann")] {
        let mut client = admitted(&Bench::new()).await;
        client.send(packet).await;
        client.expect_end(ReasonCode::ProtocolError).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reauthenticates_without_pause_is_closed() {
    let mut client = admitted(&Bench::new()).await;
    for _ in 0..10 {
        reauthenticate(&mut client, "ann", "secret").await;
        assert_eq!(client.recv().await, auth(ReasonCode::Success, "hello"));
    }
    client.send(auth(AGAIN, "ann")).await;
    client.expect_end(ReasonCode::MessageRateTooHigh).await;
}
