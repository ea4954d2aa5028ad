//! Log lines about refused sockets, at a bounded rate: any stranger can cause one.

use std::fmt::Display;
use std::net::IpAddr;

use covey_contract::rate::{LogLimit, NAME_BYTES, PROBLEM_BYTES, cut};
use tracing::{debug, info};

use super::close::Rejected;

/// The log of the refusals of a node.
#[derive(Debug)]
pub(crate) struct RefusalLog {
    /// By reason, in the order of [`Rejected::ALL`], so that a flood of one kind hides no refusal of another.
    reasons: Vec<LogLimit>,
}

impl Default for RefusalLog {
    fn default() -> Self {
        Self { reasons: Rejected::ALL.iter().map(|_| LogLimit::default()).collect() }
    }
}

impl RefusalLog {
    /// Logs a refusal, at level Debug if there are too many. `peer` is `None` if the span has it.
    pub(crate) fn write(&self, peer: Option<IpAddr>, rejected: Rejected, detail: &dyn Display) {
        let (peer, reason, detail) = (peer.map(tracing::field::display), rejected.text(), cut(detail, PROBLEM_BYTES));
        if let Some(left_out) = self.take_line(rejected) {
            info!(peer, reason, %detail, left_out = (left_out > 0).then_some(left_out), "connection refused");
        } else {
            debug!(peer, reason, %detail, "connection refused");
        }
    }

    /// Returns the number of refusals that were left out since the last line; `None` if this one is left out.
    fn take_line(&self, rejected: Rejected) -> Option<u64> {
        self.reasons.get(rejected as usize)?.take_line()
    }
}

/// Returns a client id for the span of its connection, which each line repeats. It is cut, and quoted if it could pass for other
/// parts of a line.
pub(super) fn for_log(client_id: &str) -> String {
    let client_id = cut(&client_id, NAME_BYTES);
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"\\={}".contains(&byte);
    if client_id.bytes().all(is_plain) { client_id } else { format!("{client_id:?}") }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_client_id_is_cut_and_quoted_unless_it_is_plain() {
        assert_eq!(for_log("worker-7/a.b:c"), "worker-7/a.b:c");
        assert_eq!(for_log("other}: connection closed"), r#""other}: connection closed""#);
        assert_eq!(for_log("a\n\x1b"), r#""a\n\u{1b}""#);
        assert_eq!(for_log(&"a".repeat(1024)).len(), 256);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_refusals_is_counted_in_a_later_line_and_hides_no_other_reason() {
        let log = RefusalLog::default();
        assert_eq!((0..1000).filter_map(|_| log.take_line(Rejected::BadProtocol)).count(), 100);
        assert_eq!(log.take_line(Rejected::Auth), Some(0));
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(log.take_line(Rejected::BadProtocol), Some(900));
    }
}
