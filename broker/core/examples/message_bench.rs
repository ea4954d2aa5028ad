//! Measures what every message needs: to decode a PUBLISH, to find its subscribers, and to encode it.
//!
//! `cargo run --release -p covey-core --example message_bench`

#![expect(clippy::unwrap_used, clippy::print_stdout, clippy::disallowed_types, reason = "a measurement, not a product")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use covey_codec::ProtocolVersion::V5;
use covey_codec::packet::Publish;
use covey_codec::{Decoder, MqttStr, Packet, PacketId, QoS, encode};
use covey_core::topic::{Name, Tree};

const SUBSCRIPTIONS: u32 = 1_000_000;
/// Calls in one round.
const CALLS: u32 = 100_000;

/// Prints the time of one call: in the fastest, the median and the slowest of nine rounds.
fn measure(what: &str, mut call: impl FnMut()) {
    let mut rounds: [Duration; 9] = std::array::from_fn(|_| {
        let begin = Instant::now();
        (0..CALLS).for_each(|_| call());
        begin.elapsed() / CALLS
    });
    rounds.sort_unstable();
    println!("{what}: {:?} ({:?} to {:?})", rounds[4], rounds[0], rounds[8]);
}

fn device(number: u32) -> String {
    format!("sites/{}/devices/{number}", number % 1000)
}

fn codec() {
    let packet = Packet::Publish(Publish {
        qos: QoS::AtLeastOnce,
        topic: MqttStr::new(&format!("{}/commands/reboot", device(123_456))).unwrap(),
        packet_id: PacketId::new(1),
        payload: vec![b'x'; 256].into(),
        ..Publish::default()
    });
    let mut bytes = BytesMut::new();
    measure("encode a PUBLISH with 256 bytes of payload", || {
        bytes.clear();
        encode(black_box(&packet), V5, &mut bytes).unwrap();
    });
    // As many packets as one read from a socket takes. The time includes this copy.
    let (read, mut buffer, mut decoder) = (bytes.repeat(26), BytesMut::new(), Decoder::client(V5, 1 << 20));
    measure("decode it", || {
        if buffer.is_empty() {
            buffer = BytesMut::from(read.as_slice());
        }
        black_box(decoder.decode(&mut buffer).unwrap().unwrap());
    });
}

fn matching() {
    let mut tree = Tree::new();
    for (number, rest) in (0..SUBSCRIPTIONS).zip(["commands/reboot", "commands/+", "#"].into_iter().cycle()) {
        tree.insert(&format!("{}/{rest}", device(number)).parse().unwrap(), number, ());
    }
    // Each call has another topic, far from the one before, so that the processor's caches do not help.
    let numbers = std::iter::successors(Some(0), |number| Some((number + 618_033) % SUBSCRIPTIONS));
    let name = |number| format!("{}/commands/reboot", device(number)).parse().unwrap();
    let names: Vec<Name> = numbers.take(SUBSCRIPTIONS as usize).map(name).collect();
    let mut names = names.iter();
    measure("find the one subscriber among a million", || {
        let mut found = 0;
        tree.matches(names.next().unwrap(), |_, ()| found += 1);
        assert_eq!(found, 1);
    });
}

fn main() {
    codec();
    matching();
}
