//! Bounds that a listener sets for its own clients.

use std::num::NonZeroU32;

use covey_codec::packet::Publish;
use covey_codec::{Packet, QoS, ReasonCode};
use covey_contract::config::{Listener, Rates};

use super::client::{connect, publish};
use super::{Bench, Limits, PEER, V5, limits};

fn listener(node: &Bench, change: impl FnOnce(&mut Listener)) -> Bench {
    let mut settings = Listener::new("mqtt", 1883);
    change(&mut settings);
    Bench { context: node.context.of_listener(&settings, node.rules.clone()), ..node.clone() }
}

#[tokio::test(start_paused = true)]
async fn a_full_listener_leaves_room_for_the_others_and_all_count_for_the_node() {
    let node = Bench::with(Limits { max_connections: 2, ..limits() });
    let (public, inside) = (listener(&node, |public| public.max_connections = Some(1)), listener(&node, |_| {}));
    let first = public.connect(V5).await;
    assert_eq!(public.try_connect(connect(V5)).await.1.reason, ReasonCode::QuotaExceeded);
    let second = inside.connect(V5).await;
    assert_eq!(inside.try_connect(connect(V5)).await.1.reason, ReasonCode::QuotaExceeded);
    drop((first, second));
    node.all_over().await;
    public.connect(V5).await;
}

#[tokio::test(start_paused = true)]
async fn a_listener_states_and_enforces_its_own_maximum_packet_size() {
    let public = listener(&Bench::new(), |public| public.max_packet_size = Some(1024));
    let (mut client, connack) = public.try_connect(connect(V5)).await;
    assert_eq!(connack.properties.maximum_packet_size, Some(1024));
    client.send(Packet::Publish(Publish { payload: vec![0; 1024].into(), ..publish(QoS::AtMostOnce, 0) })).await;
    client.expect_end(ReasonCode::PacketTooLarge).await;
}

#[tokio::test(start_paused = true)]
async fn listeners_share_the_rate_of_an_address_unless_they_set_their_own() {
    let rates = Rates { connections_per_address: NonZeroU32::new(1), ..Rates::default() };
    let node = Bench::with(Limits { rates, ..limits() });
    let own = listener(&node, |own| own.rates.connections_per_address = NonZeroU32::new(3));
    let admitted = |bench: Bench| (0..100).filter(|_| bench.context.meters().admit_socket(PEER).is_ok()).count();
    assert_eq!([listener(&node, |_| {}), listener(&node, |_| {}), own].map(admitted), [10, 0, 30]);
}
