//! Packet ids, windows and charges of the shares of a connection.

use covey_codec::QoS;
use covey_mqtt::budget::{Backlog, Budget, Overdraft};

use super::super::inflight::tests::item;
use super::*;

fn new_shares(receive_maximum: u16, filters: &[Box<str>], owner: OwnerEpoch) -> Shares {
    let mut shares =
        Shares::new("c", receive_maximum, owner, Backlog::new(Overdraft::new(Budget::new(0)), "user").records());
    for share in filters {
        shares.join(share);
    }
    shares
}

fn messages(count: u64) -> SharedDelivery {
    let items = (0..count).map(item).collect();
    SharedDelivery { share: "$share/g/a".into(), number: 1, client: "c".into(), owner: OwnerEpoch::FIRST, items }
}

fn packets(shares: &mut Shares, count: u64) -> Vec<PacketId> {
    let (events, _) = shares.take(&messages(count)).unwrap();
    let packet = |event| if let Event::Deliver(delivery) = event { delivery.packet_id } else { None };
    events.into_iter().filter_map(packet).collect()
}

#[test]
fn packet_ids_lie_above_those_of_the_session_and_differ_from_the_former_connection() {
    let mut former = new_shares(10, &[], OwnerEpoch::new(u64::MAX));
    let mut next = new_shares(10, &[], OwnerEpoch::new(0));
    let (former, next) = (packets(&mut former, 200), packets(&mut next, 200));
    assert!(former.iter().chain(&next).all(|packet| packet.get() >= FIRST_PACKET));
    assert!(former.iter().all(|packet| !next.contains(packet)));
}

#[test]
fn successive_connections_of_a_session_share_no_packet_id_however_many_messages_they_get() {
    let mut users = BTreeMap::new();
    for owner in (1..=OWNER_CYCLE).map(|number| OwnerEpoch::new(number * (OWNER_CYCLE + 1))) {
        let mut shares = new_shares(10, &[], owner);
        for _ in 0..=PACKETS {
            let packet = shares.free_packet().unwrap();
            assert_eq!(*users.entry(packet).or_insert(owner), owner, "{packet:?}");
        }
    }
    assert!(users.keys().map(|packet| packet.get()).eq(FIRST_PACKET..=u16::MAX));
}

#[test]
fn a_client_that_acknowledges_nothing_has_a_bound() {
    let mut shares = new_shares(10, &[], OwnerEpoch::FIRST);
    let packet = packets(&mut shares, 256)[0];
    assert_eq!(shares.take(&messages(1)).map(|_| ()), Err(Full));
    assert!(shares.acknowledge(packet).is_some() && shares.acknowledge(packet).is_none());
    assert_eq!(packets(&mut shares, 1).len(), 1);
}

#[test]
fn the_text_of_a_share_is_charged_while_it_is_joined_or_has_unacknowledged_messages() {
    let (backlog, share) = (
        Backlog::new(Overdraft::new(Budget::new(0)), "user"),
        Box::<str>::from(format!("$share/{}/a", "g".repeat(60_000))),
    );
    let mut shares = Shares::new("c", 10, OwnerEpoch::FIRST, backlog.records());
    shares.join(&share);
    let copies = || backlog.node().used().div_ceil(share.len());
    assert_eq!(copies(), TEXT_COPIES);
    shares.take(&SharedDelivery { share: share.clone(), ..messages(10) }).unwrap();
    assert!(shares.leave(&share) && !shares.leave(&share) && shares.forget_left(&share));
    assert_eq!(copies(), 1);
    for packet in shares.unacknowledged.keys().copied().collect::<Vec<_>>() {
        shares.acknowledge(packet);
    }
    assert_eq!(copies(), 0);
}

#[test]
fn the_end_of_a_share_is_not_decided_by_a_look_at_each_unacknowledged_message() {
    let time = |messages_of_other| {
        let [other, share] = [0, 1].map(|number| Box::<str>::from(format!("$share/{}/{number}", "g".repeat(60_000))));
        let mut shares = new_shares(10, std::slice::from_ref(&share), OwnerEpoch::FIRST);
        shares.take(&SharedDelivery { share: other, ..messages(messages_of_other) }).unwrap();
        shares.leave(&share);
        shares.left.get_mut(&share).unwrap().is_answered = true;
        let once = |_| {
            let began = tokio::time::Instant::now();
            assert!(shares.is_done_with(&share));
            began.elapsed()
        };
        (0..20).map(once).min().unwrap()
    };
    let (one, many) = (time(1), time(255));
    assert!(many < one * 20, "{many:?} against {one:?}");
}

#[test]
fn the_copies_of_a_client_id_are_charged_while_shares_that_were_left_stay_open() {
    let (backlog, client) = (Backlog::new(Overdraft::new(Budget::new(0)), "user"), "c".repeat(1024));
    let mut shares = Shares::new(&client, 10, OwnerEpoch::FIRST, backlog.records());
    let texts: Vec<_> = (0..100).map(|number| format!("$share/g/{number}")).collect();
    for share in &texts {
        shares.join(share);
        assert!(shares.leave(share));
    }
    assert!(backlog.bytes() > 100 * 4 * client.len(), "{}", backlog.bytes());
    assert!(texts.iter().all(|share| shares.forget_left(share)));
    assert_eq!(backlog.bytes(), 0);
}

#[test]
fn a_connection_keeps_no_memory_for_a_share_that_it_has_left() {
    let (mut shares, text) = (new_shares(10, &[], OwnerEpoch::FIRST), "$share/g/a");
    let churn = allocation_counter::measure(|| {
        let (no_local, retain_as_published, retain_handling, identifier) = Default::default();
        let (filter, qos) = (MqttStr::new(text).unwrap(), QoS::AtLeastOnce);
        let wanted = Subscription { filter, qos, no_local, retain_as_published, retain_handling, identifier };
        shares.request(&wanted.filter);
        shares.end_request(&[wanted]);
        shares.join(text);
        for event in shares.take(&messages(3)).unwrap().0 {
            let Event::Deliver(delivery) = event else { panic!("{event:?}") };
            shares.acknowledge(delivery.packet_id.unwrap()).unwrap();
        }
        assert!(shares.leave(text) && shares.forget_left(text));
    });
    assert_eq!(churn.bytes_current, 0);
}

#[test]
fn all_shares_of_a_connection_divide_its_window() {
    let texts: Vec<Box<str>> = (0..64).map(|number| format!("$share/g/{number}").into()).collect();
    let window =
        |receive_maximum, shares: usize| new_shares(receive_maximum, &texts[..shares], OwnerEpoch::FIRST).window();
    assert_eq!([window(100, 1), window(100, 4), window(100, 64), window(3, 1)], [32, 16, 1, 3]);
}
