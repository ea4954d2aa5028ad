//! Optional hints of the server: Response Information (3.2.2.3.15), the number of missed messages, and Server Reference (4.11).

use covey_codec::packet::Connect;
use covey_codec::{Packet, ReasonCode};

use super::client::{connect, text};
use super::{Bench, Limits, SECOND, V5, limits};

#[tokio::test(start_paused = true)]
async fn response_information_comes_on_request_if_the_names_are_levels_3_1_2_28() {
    let long = "x".repeat(100);
    for (client_id, request, expected) in [
        ("c", Some(true), Some("replies/ann/c")),
        ("{username}", Some(true), Some("replies/ann/{username}")),
        ("c", Some(false), None),
        ("c", None, None),
        ("a/#", Some(true), None),
        ("a\tb", Some(true), None),
        (&long, Some(true), None),
    ] {
        let response_information = Some("replies/{username}/{clientId}".into());
        let bench = Bench::with(Limits { response_information, ..limits() });
        let mut connect = Connect::new(V5, text(client_id));
        (connect.username, connect.password) = (Some(text("ann")), Some("secret".into()));
        connect.properties.request_response_information = request;
        connect.properties.maximum_packet_size = Some(100);
        let (_, connack) = bench.try_connect(connect).await;
        assert_eq!(
            (connack.reason, connack.properties.response_information),
            (ReasonCode::Success, expected.map(text))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn connack_tells_of_missed_messages_if_the_client_has_room_3_2_2_20() {
    for (missed, size, is_told, has_information) in
        [(3, 100, true, true), (0, 100, false, true), (3, 45, false, true), (3, 30, false, false)]
    {
        let bench = Bench::with(Limits { response_information: Some("replies".into()), ..limits() });
        bench.fake.set(|state| state.missed = missed);
        let mut connect = connect(V5);
        connect.properties.request_response_information = Some(true);
        connect.properties.maximum_packet_size = Some(size);
        let (_, connack) = bench.try_connect(connect).await;
        let expected = if is_told { vec![(text("missed-messages"), text("3"))] } else { Vec::new() };
        assert_eq!(connack.reason, ReasonCode::Success);
        assert_eq!(connack.properties.user_properties, expected, "{missed} missed, {size} bytes");
        assert_eq!(connack.properties.response_information.is_some(), has_information, "{size} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_refers_its_clients_to_the_others_in_turn_4_11() {
    let (bench, mut clients, mut named) = (Bench::new(), vec![], vec![]);
    for _ in 0..4 {
        clients.push(bench.connect(V5).await);
    }
    bench.drain.refer_to(["a", "b"].map(text));
    bench.drain.run(100, SECOND).await;
    for client in &mut clients {
        let Packet::Disconnect(disconnect) = client.recv().await else { panic!("expected disconnect") };
        assert_eq!(disconnect.reason, ReasonCode::UseAnotherServer);
        named.push(disconnect.properties.server_reference.unwrap().to_string());
    }
    named.sort();
    assert_eq!(named, ["a", "a", "b", "b"]);
}

#[tokio::test(start_paused = true)]
async fn a_server_reference_that_is_too_large_for_the_client_is_left_out() {
    let (bench, mut connect) = (Bench::new(), connect(V5));
    connect.properties.maximum_packet_size = Some(50);
    let mut client = bench.connect_with(connect).await;
    bench.drain.refer_to([text(&"x".repeat(50))]);
    bench.drain.run(100, SECOND).await;
    client.expect_end(ReasonCode::UseAnotherServer).await;
}
