//! A shard that continues from a replica which has missed entries.

use super::share::{SHARE, join};
use super::*;

impl Shard {
    /// Applies a recovery, and restarts from the rows.
    fn recover(&mut self) {
        assert_eq!(self.apply(Operation::Recover), Outcome::Done);
        let restored = ShardState::restore(self.rows.clone()).unwrap();
        assert_eq!(view(&restored), view(&self.state));
        self.state = restored;
    }
}

#[test]
fn a_packet_id_whose_release_was_missed_begins_a_new_publish() {
    let mut shard = Shard::default();
    let mut begin = |number, is_recovered| {
        if is_recovered {
            shard.recover();
        }
        let Operation::Claim(claim) = claim("c", 60, number) else { unreachable!() };
        let claimed = shard.apply(Operation::Claim(Claim { epoch: NodeEpoch::new(number), ..claim }));
        let Outcome::Claimed(Claimed { owner, .. }) = claimed else { panic!("{claimed:?}") };
        match shard.apply(Operation::BeginQos2 { client: "c".into(), owner, packet: 7 }) {
            Outcome::Qos2Begun { number, .. } => number,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([begin(1, false), begin(2, true)], [1, 2]);
}

#[test]
fn all_connections_end_whatever_meta_knows_of_their_epochs() {
    let mut shard = Shard::default();
    shard.claim("durable", 60, 1);
    shard.claim("transient", 0, 2);
    shard.apply(join("durable", 1, QoS::AtLeastOnce, false));
    let Operation::Join(member) = join("elsewhere", 1, QoS::AtLeastOnce, true) else { unreachable!() };
    shard.apply(Operation::Join(Join { bound_to: Some((NodeId::new(2), NodeEpoch::new(5))), ..member }));
    shard.recover();
    assert_eq!(shard.state.session_of("durable").unwrap().1.profile.holder, None);
    assert!(shard.state.session_of("transient").is_none());
    let members: Vec<&str> = shard.state.share_of(SHARE).unwrap().1.members.keys().map(AsRef::as_ref).collect();
    assert_eq!(members, ["durable"]);
}

#[test]
fn a_new_connection_outranks_those_that_only_a_share_knows() {
    let mut shard = Shard::default();
    shard.apply(join("c", 1000, QoS::AtLeastOnce, false));
    shard.recover();
    let owner = shard.claim("c", 60, 1).owner;
    assert_ne!(shard.apply(join("c", owner.get(), QoS::AtLeastOnce, false)), Outcome::Stale);
}

#[test]
fn the_keys_of_exactly_once_are_forgotten() {
    let mut shard = Shard::default();
    let owner = shard.claim("c", 60, 1).owner;
    shard.subscribe("c", owner, "#", QoS::ExactlyOnce);
    shard.apply(once(9, 1, 1, 1));
    shard.recover();
    shard.apply(once(9, 2, 1, 1));
    assert_eq!(shard.queued("c").len(), 2);
}
