//! Samples a growing number, such as a log index, to find the values that have reached an age.

use std::collections::VecDeque;
use std::time::Duration;

/// Most samples within the age.
const SAMPLES: u32 = 256;

/// Samples of a number.
#[derive(Debug)]
pub(crate) struct Marks {
    age: Duration,
    /// Time and number, oldest first.
    samples: VecDeque<(Duration, u64)>,
}

impl Marks {
    pub(crate) fn new(age: Duration) -> Self {
        Self { age, samples: VecDeque::new() }
    }

    /// Takes the number as of `now`. Returns the last sample that has reached the age; `None` if there is none.
    pub(crate) fn note(&mut self, now: Duration, number: u64) -> Option<u64> {
        if self.samples.back().is_none_or(|(time, _)| *time + self.age / SAMPLES <= now) {
            self.samples.push_back((now, number));
        }
        let is_old = |(time, _): &(Duration, u64)| *time + self.age <= now;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
        self.samples.front().filter(|sample| is_old(sample)).map(|(_, number)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_returned_when_it_has_reached_the_age() {
        let (mut marks, at) = (Marks::new(Duration::from_secs(30)), Duration::from_secs);
        assert_eq!(marks.note(at(100), 5), None);
        assert_eq!(marks.note(at(129), 8), None);
        assert_eq!(marks.note(at(130), 8), Some(5));
        assert_eq!(marks.note(at(158), 9), Some(5));
        assert_eq!(marks.note(at(159), 9), Some(8));
        assert_eq!(marks.note(at(500), 9), Some(9));
        assert_eq!(marks.samples.len(), 2, "older samples are dropped");
    }

    #[test]
    fn frequent_numbers_leave_few_samples_and_none_is_returned_early() {
        let mut marks = Marks::new(Duration::from_secs(2560));
        for second in 0..10_000 {
            let old = marks.note(Duration::from_secs(second), second);
            assert_eq!(old, second.checked_sub(2560).map(|old| old - old % 10));
            assert!(marks.samples.len() <= 257);
        }
    }
}
