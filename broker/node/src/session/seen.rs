//! Which QoS 2 publishes the transient sessions here have had, by key of the publisher: one that is repeated after a
//! reconnect comes under the same key and number ([MQTT-4.3.3-10]).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use covey_core::dedup::{RETENTION, Window};
use covey_core::shard::Once;

/// Bytes of a generation: about 14,000 publishers with short client ids.
const GENERATION_BYTES: usize = 4 << 20;
/// Bytes that a key is charged besides its text.
const KEY_BYTES: usize = 256;
/// Bytes that a number is charged.
const NUMBER_BYTES: usize = 16;

/// Numbers that were seen, by exactly-once key. Wills are bounded apart: an outage causes many of them just when publishers
/// repeat their messages.
#[derive(Debug, Default)]
pub(super) struct Seen {
    publishes: Generations,
    wills: Generations,
}

/// The keys of one kind, in two generations.
#[derive(Debug, Default)]
struct Generations {
    /// Keys that were used in this generation.
    recent: HashMap<Box<str>, Window>,
    /// Keys that were used in the one before, and not since.
    older: HashMap<Box<str>, Window>,
    /// Bytes that `recent` is charged.
    bytes: usize,
    /// Time of the first [`Seen::forget_old`] in this generation.
    since: Option<Duration>,
}

impl Seen {
    /// Returns whether the number was recorded before, or is below the key's floor, and records it.
    ///
    /// A publish that no session here matches is not recorded: its repetition would count as delivered, although all queues may
    /// have refused it. A will is always recorded; otherwise its repetition could follow what its client has published since.
    pub(super) fn is_repeated(&mut self, once: &Once, is_matched: bool) -> bool {
        if once.is_will() {
            self.wills.is_repeated(once)
        } else if is_matched {
            self.publishes.is_repeated(once)
        } else {
            self.publishes.has(once)
        }
    }

    /// Ends the generations that have lasted for [`RETENTION`]. So an unused key is forgotten after one to two weeks.
    pub(super) fn forget_old(&mut self, now: Duration) {
        for kind in [&mut self.publishes, &mut self.wills] {
            if *kind.since.get_or_insert(now) + RETENTION <= now {
                kind.rotate();
            }
        }
    }
}

impl Generations {
    fn has(&self, once: &Once) -> bool {
        self.recent.get(&once.key).or_else(|| self.older.get(&once.key)).is_some_and(|window| window.has(once.number))
    }

    fn is_repeated(&mut self, once: &Once) -> bool {
        let window = match self.recent.entry(once.key.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let window = self.older.remove(&once.key).unwrap_or_default();
                self.bytes += KEY_BYTES + once.key.len() + NUMBER_BYTES * window.held();
                new.insert(window)
            }
        };
        let before = window.held();
        let repeated = window.is_repeated(once.number, once.floor);
        self.bytes = self.bytes + NUMBER_BYTES * window.held() - NUMBER_BYTES * before;
        if self.bytes >= GENERATION_BYTES {
            self.rotate();
        }
        repeated
    }

    fn rotate(&mut self) {
        *self = Self { older: std::mem::take(&mut self.recent), ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_repeated(seen: &mut Seen, publisher: u32, number: u64) -> bool {
        seen.is_repeated(&Once { key: format!("q:{publisher}:1").into(), number, floor: 1 }, true)
    }

    #[test]
    fn a_publish_is_recorded_only_if_a_session_has_matched_and_a_will_always() {
        let mut seen = Seen::default();
        let [publish, will] = ["q:c:1", "w:0:1"].map(|key| Once { key: key.into(), number: 1, floor: 1 });
        let matched = [false, false, true, true, false];
        assert_eq!(matched.map(|is_matched| seen.is_repeated(&publish, is_matched)), [false, false, false, true, true]);
        assert_eq!(matched.map(|is_matched| seen.is_repeated(&will, is_matched)), [false, true, true, true, true]);
    }

    #[test]
    fn the_publishers_that_were_heard_last_are_remembered_and_the_oldest_forgotten() {
        let mut seen = Seen::default();
        assert!((0..100_000).all(|publisher| !is_repeated(&mut seen, publisher, 1)));
        assert!(seen.publishes.recent.len() + seen.publishes.older.len() < 2 * GENERATION_BYTES / KEY_BYTES);
        assert!((86_000..100_000).all(|publisher| is_repeated(&mut seen, publisher, 1)));
        assert!(!is_repeated(&mut seen, 0, 1));
    }

    #[test]
    fn a_publisher_that_goes_on_is_remembered_whatever_others_do() {
        let mut seen = Seen::default();
        for publisher in 1..100_000 {
            assert!(!is_repeated(&mut seen, publisher, 1));
            if publisher % 10_000 == 0 {
                assert_eq!(is_repeated(&mut seen, 0, 1), publisher > 10_000);
            }
        }
    }

    #[test]
    fn a_key_is_kept_for_a_week_also_after_a_full_generation_and_is_then_forgotten() {
        let (mut seen, day) = (Seen::default(), |days: u64| Duration::from_hours(24 * days));
        seen.forget_old(day(0));
        seen.forget_old(day(6));
        assert!((0..20_000).all(|publisher| !is_repeated(&mut seen, publisher, 1)));
        let mut keys_after = |days| {
            seen.forget_old(day(days));
            seen.publishes.recent.len() + seen.publishes.older.len()
        };
        assert_eq!([7, 13].map(&mut keys_after), [20_000; 2]);
        assert!((1..20_000).contains(&keys_after(14)) && keys_after(15) > 0);
        assert_eq!(keys_after(22), 0);
    }

    #[test]
    fn wills_do_not_displace_a_publisher() {
        let mut seen = Seen::default();
        is_repeated(&mut seen, 0, 1);
        for will in 0..100_000 {
            assert!(!seen.is_repeated(&Once { key: format!("w:0:{will}").into(), number: 1, floor: 0 }, true));
        }
        assert!(is_repeated(&mut seen, 0, 1));
    }

    #[test]
    fn numbers_count_towards_the_bound_until_they_are_finished() {
        let mut seen = Seen::default();
        let most = u64::try_from(GENERATION_BYTES / NUMBER_BYTES).unwrap();
        for number in 1..most {
            seen.is_repeated(&Once { key: "q:busy:1".into(), number, floor: number }, true);
        }
        assert!(seen.publishes.older.is_empty());
        for number in most..2 * most {
            seen.is_repeated(&Once { key: "q:idle:1".into(), number, floor: 1 }, true);
        }
        assert!(!seen.publishes.older.is_empty());
    }
}
