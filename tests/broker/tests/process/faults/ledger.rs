//! The count of one stream of numbered messages, in bounded memory.
//!
//! The publisher sends a number until it is acknowledged, and only then the next one. Invariant: every number below `arrived`
//! has arrived, for the first time in order, and again only where MQTT permits it.

use std::collections::VecDeque;

use anyhow::ensure;
use covey_codec::QoS;
use covey_tests::Result;

/// Number of repetitions by the publisher that are remembered. A copy arrives long before it is forgotten.
const REMEMBERED: usize = 1024;

/// What the publisher and the subscriber of a stream have seen.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Messages that the broker has acknowledged.
    pub(super) acknowledged: u64,
    /// Messages that have arrived at least once.
    pub(super) arrived: u64,
    /// Further arrivals.
    pub(super) again: u64,
    /// A number for each time that the publisher got no answer: the broker may have taken that copy too.
    unanswered: VecDeque<u64>,
}

impl Ledger {
    /// Notes that the publisher has lost its connection before the answer to this number.
    pub(super) fn unanswered(&mut self, number: u64) {
        if self.unanswered.len() == REMEMBERED {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back(number);
    }

    /// Counts a message that the subscriber hands to its application. Fails if one was left out, or this one is doubled.
    pub(super) fn arrive(&mut self, number: u64, qos: QoS, dup: bool) -> Result<()> {
        ensure!(number <= self.arrived, "message {} is lost or late: {number} came in its place", self.arrived);
        if number == self.arrived {
            self.arrived += 1;
            return Ok(());
        }
        ensure!(qos == QoS::AtLeastOnce, "message {number} came twice at QoS 2");
        let mut was_repeated = || {
            let position = self.unanswered.iter().position(|unanswered| *unanswered == number);
            position.and_then(|position| self.unanswered.remove(position)).is_some()
        };
        ensure!(dup || was_repeated(), "message {number} came again without DUP");
        self.again += 1;
        Ok(())
    }
}

#[test]
fn the_ledger_sees_a_message_that_is_lost_or_doubled() {
    let accepts = |qos, unanswered: &[u64], arrivals: &[(u64, bool)]| {
        let mut ledger = Ledger::default();
        for number in unanswered {
            ledger.unanswered(*number);
        }
        arrivals.iter().all(|(number, dup)| ledger.arrive(*number, qos, *dup).is_ok())
    };
    let (one, two) = (QoS::AtLeastOnce, QoS::ExactlyOnce);
    assert!(accepts(one, &[1], &[(0, false), (0, true), (1, false), (2, true), (1, false)]));
    assert!(!accepts(one, &[], &[(0, false), (2, false)]));
    assert!(!accepts(one, &[1], &[(0, false), (0, false)]));
    assert!(!accepts(one, &[0], &[(0, false), (0, false), (0, false)]));
    assert!(!accepts(two, &[0], &[(0, false), (0, true)]));
}
