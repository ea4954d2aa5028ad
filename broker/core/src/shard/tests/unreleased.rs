//! The packet ids of QoS 2 publishes: pages change their cost, and no answer.

use super::*;

/// Returns a shard with this format level, whose first session is that of the client `c`.
fn at(level: u32) -> Shard {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level });
    shard.claim("c", 60, 1);
    shard
}

fn begin(packet: u16) -> Operation {
    Operation::BeginQos2 { client: "c".into(), owner: OwnerEpoch::FIRST, packet }
}

fn release(packet: u16) -> Operation {
    Operation::Release { client: "c".into(), owner: OwnerEpoch::FIRST, packet }
}

#[test]
fn a_step_of_a_session_with_all_packet_ids_writes_few_of_them_and_its_end_leaves_no_row() {
    let end = End { client: "c".into(), owner: OwnerEpoch::FIRST, expiry: Some(0), drop_will: true };
    for last in [Operation::End(end), Operation::Recover] {
        let mut shard = at(PAGED_PACKET_IDS);
        shard.cost((1..u16::MAX).map(begin).collect());
        for step in [begin(u16::MAX), release(1), release(30_000)] {
            assert!(shard.state.work(&step) <= 6);
            let (_, bytes) = shard.cost(vec![step]);
            assert!(bytes < 2500, "{bytes}");
        }
        assert!(shard.cost(vec![last]).0 < 300);
        assert_eq!((shard.rows_of(b'r'), shard.state.unreleased), (0, 0));
    }
}

proptest! {
    #[test]
    fn pages_change_no_answer_also_across_the_upgrade_and_restarts(
        steps in prop::collection::vec((prop::bool::weighted(0.7), 200_u16..330), 0..600),
        upgrade in 0_usize..300,
        room in 50_u64..150,
    ) {
        let [mut paged, mut inline] = [at(PAGED_PACKET_IDS - 1), at(PAGED_PACKET_IDS - 1)];
        let limit = Operation::LimitSubscriptions { bytes: room * 32 * 8 };
        let steps = steps.into_iter().map(|(begins, packet)| if begins { begin(packet) } else { release(packet) });
        for (number, step) in [limit].into_iter().chain(steps).chain((200..330).map(release)).chain([begin(1)]).enumerate() {
            if number == upgrade {
                paged.apply(Operation::Upgrade { level: PAGED_PACKET_IDS });
            }
            if number % 37 == 0 {
                paged.state = ShardState::restore(paged.rows.clone()).unwrap();
            }
            prop_assert_eq!(paged.apply(step.clone()), inline.apply(step));
        }
        prop_assert_eq!(paged.rows_of(b'r'), 0);
    }

    #[test]
    fn the_floor_is_the_lowest_unreleased_number_of_all_pages(order in Just((0_u16..150).collect::<Vec<_>>()).prop_shuffle()) {
        let (mut shard, packet) = (at(PAGED_PACKET_IDS), |place: u16| 1 + place * 37 % 701);
        shard.cost((0..=150).map(packet).map(begin).collect());
        for (count, place) in order.iter().enumerate() {
            let lowest = u64::from(*order[count..].iter().min().unwrap()) + 1;
            let expected = Outcome::Qos2Repeated { number: 151, floor: lowest, created_by: OwnerEpoch::FIRST };
            prop_assert_eq!(shard.apply(begin(packet(150))), expected);
            shard.apply(release(packet(*place)));
        }
    }
}
