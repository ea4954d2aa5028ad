//! The wait of a will for the earlier publishes of its connection. It is bounded, and so is the rate at which a timeout is logged.

use std::num::NonZeroU32;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::tally::Tally;

/// Longest time that a will waits for the earlier publishes of its connection, whose group may have no majority. It is less
/// than a client is kept waiting for the close after its DISCONNECT.
const WILL_PATIENCE: Duration = Duration::from_secs(4);
/// Time after which the publishes to the topic of a waiting will are dropped. The rest of [`WILL_PATIENCE`] is for the writes that
/// have begun. One client can queue many seconds of commits, and a device that is gone would otherwise stay `online`.
pub(super) const SAME_TOPIC_PATIENCE: Duration = Duration::from_secs(2);

/// Checksum of the topic of a will, which can have 65,535 bytes. A collision drops only unacknowledged publishes of the same client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WillTopic(NonZeroU32);

impl WillTopic {
    pub(super) fn of(topic: &str) -> Self {
        // Not zero, so that an `Option` of it fits into the size class of a session.
        Self(NonZeroU32::new(crc32c::crc32c(topic.as_bytes())).unwrap_or(NonZeroU32::MIN))
    }
}

/// Lets the wills of a node wait.
#[derive(Debug, Default)]
pub(crate) struct WillWait {
    /// A group without a majority holds up the publishes of many clients at once.
    timeouts: Tally,
}

impl WillWait {
    /// Waits until the publishes of a client are `routed`, at most for [`WILL_PATIENCE`].
    pub(super) async fn wait(&self, client_id: &str, routed: &CancellationToken) {
        if timeout(WILL_PATIENCE, routed.cancelled()).await.is_err()
            && let Some(timeouts) = self.timeouts.add(1)
        {
            warn!(
                client_id,
                skipped = timeouts - 1,
                "a will no longer waits for the publishes of its connection and may overtake them"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// It is the only test that reaches the warning: tracing caches for all threads whether a call site is enabled.
    #[tokio::test(start_paused = true)]
    async fn a_will_waits_four_seconds_and_its_timeout_is_logged_at_a_bounded_rate() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        let _default = tracing::subscriber::set_default(subscriber);
        let (wills, began) = (WillWait::default(), Instant::now());
        let (stuck, routed) = (CancellationToken::new(), CancellationToken::new());
        routed.cancel();
        wills.wait("prompt", &routed).await;
        for client_id in ["a", "b", "c", "d"] {
            wills.wait(client_id, &stuck).await;
        }
        assert_eq!(began.elapsed().as_secs(), 4 * 4, "a client waits 5 s for the close after its DISCONNECT");
        let text = std::fs::read_to_string(log.path()).unwrap();
        let fields: Vec<_> = text.lines().filter_map(|line| Some(line.split_once("overtake them ")?.1)).collect();
        assert_eq!(fields, [r#"client_id="a" skipped=0"#, r#"client_id="d" skipped=2"#], "{text}");
    }
}
