//! Loads of the meta group: routes up to the default limit of all subscriptions come, and go again.

use covey_codec::QoS;
use covey_core::meta::{Command, MetaState};
use covey_core::subscriptions::route_bytes;
use covey_core::topic::Tree;
use covey_types::ShardId;

use crate::{Collected, Longest, print_medians};

/// Charged bytes of routes in a change, as a leader makes it.
const CHANGE_BYTES: u64 = 512 << 10;
/// Charged bytes of all routes: a quarter of the default memory limit.
const ALL_BYTES: u64 = 256 << 20;
/// Default number of shards.
const SHARDS: usize = 8;

/// Sets or removes the routes.
fn change(state: &mut MetaState, filters: &[Box<str>], per_change: usize, qos: Option<QoS>) -> Longest {
    let mut longest = Longest::default();
    for part in filters.chunks(per_change) {
        let changes = part.iter().map(|filter| (filter.clone(), qos)).collect();
        let command = Command::Routes { shard: ShardId::new(0), order: 1, changes };
        longest.time(|| state.apply(1, command, &mut Collected::default()));
    }
    longest
}

/// Returns the filters for whose patterns the shards have room, if a client spreads them over all shards.
fn admitted(filters: impl Iterator<Item = String>) -> Vec<Box<str>> {
    let mut shards: Vec<Tree<u8, ()>> = (0..SHARDS).map(|_| Tree::new()).collect();
    let admit = |text: &String| {
        let filter = text.parse().unwrap();
        let shard = shards.iter_mut().find(|shard| shard.patterns().has_room_for(&filter));
        shard.map(|shard| shard.insert(&filter, 0, ())).is_some()
    };
    filters.filter(admit).map(Box::from).collect()
}

fn measure(what: &str, topic: &str, filter: impl Fn(u64) -> String) {
    let (bytes, topic) = (route_bytes(&filter(0)), topic.parse().unwrap());
    let filters = admitted((0..ALL_BYTES / bytes).map(filter));
    let per_change = usize::try_from(CHANGE_BYTES.div_ceil(bytes)).unwrap();
    print_medians(what, || {
        let (mut state, mut matching) = (MetaState::default(), Longest::default());
        let added = change(&mut state, &filters, per_change, Some(QoS::AtLeastOnce));
        assert_eq!(matching.time(|| state.matches(&topic)).len(), 1);
        [added, change(&mut state, &filters, per_change, None), matching]
    });
}

/// Returns one of the filters that match a topic of 19 levels `a`.
fn wildcards(number: u64) -> String {
    (0..19).map(|level| if number >> level & 1 == 0 { "a" } else { "+" }).collect::<Vec<_>>().join("/")
}

pub(crate) fn report() {
    println!(
        "| Routes up to their limits | Longest entry that adds | That removes | Match of a topic |\n|---|---:|---:|---:|"
    );
    measure("one for each device", "device/000001/command", |number| format!("device/{number:06}/command"));
    measure("all match one topic", &wildcards(0), wildcards);
    let levels = "/a".repeat(4000);
    measure("all match one topic of 4,000 levels", &(wildcards(0) + &levels), |number| wildcards(number) + &levels);
}
