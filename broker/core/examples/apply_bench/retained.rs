//! Loads of the retained group: messages up to the default limit are stored, searched, and expire together.

use covey_codec::QoS;
use covey_core::retained::{Entry, MAX_WRITES, Refusal, RetainedState, Write};
use covey_types::{NodeEpoch, NodeId};

use crate::{Collected, Longest, print_medians};

/// The default of `mqtt.maxRetainedBytes`.
const LIMIT: u64 = 256 << 20;
/// Most bytes of topics and bodies in an entry, as a node makes it.
const ENTRY_BYTES: usize = 1 << 20;
/// Group time in milliseconds at which all messages have expired.
const EXPIRED: u64 = 1000;

fn entry(time: u64, writes: Vec<Write>) -> Entry {
    Entry { time, limit: Some(LIMIT), bounds_expiry: true, writes, ..Entry::default() }
}

fn store(state: &mut RetainedState, topic: impl Fn(u64) -> String) -> Longest {
    let size = 2 * topic(0).len() + 100;
    // As in a PUBLISH, the topic is near the beginning of the body.
    let body = |topic: &str| [&[0; 4], topic.as_bytes(), &[0; 96]].concat().into();
    let write = |number| Write {
        node: NodeId::new(1),
        epoch: NodeEpoch::FIRST,
        number,
        topic: topic(number).into(),
        qos: QoS::AtLeastOnce,
        expiry: Some(1),
        empty: false,
        once: None,
        refusal: Refusal::Temporary,
        token: None,
        body: body(&topic(number)),
    };
    let (mut longest, mut numbers) = (Longest::default(), 1..);
    while state.bytes() < LIMIT * 9 / 10 {
        let writes = numbers.by_ref().take(MAX_WRITES.min(ENTRY_BYTES / size)).map(write).collect();
        longest.time(|| state.apply(1, entry(0, writes), &mut Collected::default()));
    }
    longest
}

/// Times the first slices of a search that looks at every topic and finds none.
fn search(state: &RetainedState, filter: &str) -> Longest {
    let (mut longest, filter, mut after) = (Longest::default(), filter.parse().unwrap(), None);
    for _ in 0..4 {
        (_, after) = longest.time(|| state.slice(&filter, after.as_ref(), 1, 0));
    }
    longest
}

fn expire(state: &mut RetainedState) -> Longest {
    let mut longest = Longest::default();
    while state.has_expired(EXPIRED) {
        longest.time(|| state.apply(2, entry(EXPIRED, Vec::new()), &mut Collected::default()));
    }
    longest
}

fn measure(what: &str, prefix: &str) {
    print_medians(what, || {
        let mut state = RetainedState::new(LIMIT);
        let stored = store(&mut state, |number| format!("{prefix}/{number:06}"));
        [stored, search(&state, &format!("{prefix}/+/nothing")), expire(&mut state)]
    });
}

pub(crate) fn report() {
    println!(
        "| 230 MiB of retained messages | Longest entry that stores | Slice of a search | Entry that removes expired ones |"
    );
    println!("|---|---:|---:|---:|");
    measure("short topics", "site/building/device");
    measure("topics that share a level of 64,000 bytes", &"a".repeat(64_000));
    measure("topics that share 32,000 levels", &("a/".repeat(31_999) + "a"));
}
