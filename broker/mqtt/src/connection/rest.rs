//! The packets that arrived before a write failed.
//!
//! A client may close right after its DISCONNECT, and its will must be dropped nevertheless ([MQTT-3.14.4-3]).

use covey_codec::Packet;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::close::Ending;
use super::guard::Guard;
use super::open::{Connection, PACKETS_PER_TURN, TURN};
use super::wire::{Output, Progress, progress};
use crate::session::Sessions;

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Handles packets as far as the client's bounds and rates allow, and then discards all except a DISCONNECT.
    ///
    /// # Errors
    /// Returns the ending that one of the packets causes.
    pub(super) async fn read_rest<IO: AsyncRead + AsyncWrite + Unpin>(&mut self, io: &mut IO) -> Result<(), Ending> {
        // It stays set, because a publish must not overtake one that was discarded.
        let mut discards = false;
        loop {
            if !self.output.has_room() {
                self.output.discard();
            }
            self.replies.ignore_subscriptions();
            discards |= !self.is_readable();
            let has_more = if discards { self.discard_packets()? } else { self.decode()? };
            if !has_more && !self.read_more(io).await {
                return Ok(());
            }
            yield_now().await;
        }
    }

    /// Reads once. Returns `false` at the end of the stream, and if the node has no memory for more.
    async fn read_more<IO: AsyncRead + AsyncWrite + Unpin>(&mut self, io: &mut IO) -> bool {
        if self.charge_memory().is_err() || (self.input.needs_room() && self.waits_for_memory()) {
            return false;
        }
        let mut nothing = Output::new(self.version, None);
        let Ok(Progress::Read(bytes)) = progress(io, &mut self.input, &mut nothing, true).await else { return false };
        self.context.observer.bytes_received(bytes);
        true
    }

    /// Discards buffered packets up to a DISCONNECT. Returns whether more may be left.
    fn discard_packets(&mut self) -> Result<bool, Ending> {
        if let Some(pace) = &mut self.pace {
            pace.give_up();
        }
        // The session may have the first part of a long request. The rules are checked again when it is resumed.
        self.checks.revocation = None;
        self.continue_checks(Instant::now() + TURN)?;
        if !self.checks.is_empty() {
            return Ok(true);
        }
        for _ in 0..PACKETS_PER_TURN {
            match self.input.decode()? {
                Some((Packet::Disconnect(disconnect), _)) => return Err(self.on_disconnect(&disconnect)),
                Some(_) => {}
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}
