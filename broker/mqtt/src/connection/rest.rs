//! The packets that have arrived and are not read when a connection ends.
//!
//! A client may close right after its DISCONNECT, or that packet may wait behind others. Its will must be dropped nevertheless
//! ([MQTT-3.14.4-3]).

use std::time::Duration;

use covey_codec::Packet;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::close::{Closed, Ending};
use super::guard::Guard;
use super::open::{Connection, PACKETS_PER_TURN, TURN};
use super::wire::{Output, Progress, peek_read, progress};
use crate::session::Sessions;

/// Time for which a stream is read after its connection has ended.
const REST_TIMEOUT: Duration = Duration::from_secs(1);
/// Turns that it gets nevertheless. On a busy node, one wait for a turn can take all that time.
const LEAST_TURNS: usize = 8;
/// Most turns in which an open stream is searched for a DISCONNECT: about 1 MiB, or 4,096 packets. No rate counts them.
const SEARCH_TURNS: usize = 64;

/// Bounds the reading of the rest of a stream.
struct Patience {
    until: Instant,
    turns: usize,
}

impl Patience {
    /// Yields, and returns whether the reading may go on.
    async fn next_turn(&mut self) -> bool {
        yield_now().await;
        self.turns += 1;
        self.turns < LEAST_TURNS || Instant::now() < self.until
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Reads the rest of the stream if a DISCONNECT may wait there. Returns the ending that counts.
    pub(super) async fn read_rest<IO: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        ending: Ending,
    ) -> Ending {
        let patience = Patience { until: Instant::now() + REST_TIMEOUT, turns: 0 };
        let last = match ending.closed {
            Closed::Lost if !self.output.is_idle() => self.handle_rest(io, patience).await.err(),
            Closed::Drain | Closed::WriteTimeout | Closed::PublishStalled => self.find_disconnect(io, patience).await,
            _ => return ending,
        };
        match last {
            // That client reads nothing, so its socket is closed at once.
            Some(last) if ending.closed == Closed::WriteTimeout => Ending { ended: last.ended, ..ending },
            last => last.unwrap_or(ending),
        }
    }

    /// Handles the packets of a broken stream as far as the client's bounds and rates allow, and then discards all except a DISCONNECT.
    ///
    /// # Errors
    /// Returns the ending that one of the packets causes.
    async fn handle_rest<IO: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        mut patience: Patience,
    ) -> Result<(), Ending> {
        // It stays set, because a publish must not overtake one that was discarded.
        let mut discards = false;
        loop {
            if !self.output.has_room() {
                self.output.discard();
            }
            self.replies.ignore_subscriptions();
            // After a takeover the next connection may have published newer messages.
            discards |= !self.is_readable() || self.events.is_taken_over();
            let has_more = if discards { self.discard_packets()? } else { self.decode()? };
            let has_input = has_more || timeout_at(patience.until, self.read_more(io, true)).await == Ok(true);
            if !has_input || !patience.next_turn().await {
                return Ok(());
            }
        }
    }

    /// Returns the ending by a DISCONNECT that has arrived on a connection that the broker ends. The packets before it are skipped.
    ///
    /// A PUBLISH ends the search. The broker could not acknowledge it any more, and it may be the message that stands in for the will.
    async fn find_disconnect<IO: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        mut patience: Patience,
    ) -> Option<Ending> {
        for _ in 0..SEARCH_TURNS {
            for _ in 0..PACKETS_PER_TURN {
                match self.input.decode().ok()? {
                    Some((Packet::Disconnect(disconnect), _)) => return Some(self.on_disconnect(&disconnect)),
                    Some((Packet::Publish(_), _)) => return None,
                    Some(_) => {}
                    None if self.read_more(io, false).await => break,
                    None => return None,
                }
            }
            if !patience.next_turn().await {
                break;
            }
        }
        None
    }

    /// Reads once, and waits for bytes only if the stream `is_broken`. Returns `false` if there are none, or if the node has no memory
    /// for more.
    async fn read_more<IO: AsyncRead + AsyncWrite + Unpin>(&mut self, io: &mut IO, is_broken: bool) -> bool {
        if self.charge_memory().is_err() || (self.input.needs_room() && self.waits_for_memory()) {
            return false;
        }
        let read = if is_broken {
            progress(io, &mut self.input, &mut Output::new(self.version, None), true).await.map(Some)
        } else {
            peek_read(io, &mut self.input).await
        };
        let Ok(Some(Progress::Read(bytes))) = read else { return false };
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
