//! The two tasks of a connection: one reads the byte stream and one writes it.
//!
//! The reader never waits for a call or for the writer. So a full socket in one direction cannot stop the other one.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::log_limited;
use covey_supervise::ticks;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::task::yield_now;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::outbox::WRITE_BYTES;
use super::state::State;
use super::wire::{CallId, Frame, MAX_PAYLOAD};
use super::{Handler, Liveness, Shared, Violation, call};

/// Bytes of a full TLS record (RFC 8446, section 5.1). From this many on the writer waits for no more.
const RECORD_BYTES: usize = 16 << 10;

/// Reason why a connection has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum End {
    #[error("the peer has closed the connection")]
    Closed,
    #[error("the peer has sent nothing for {0:?}")]
    Silent(Duration),
    #[error("the connection has failed: {0}")]
    Io(#[from] io::Error),
    #[error("the peer has broken the protocol: {0}")]
    Violation(#[from] Violation),
}

/// One end of a connection. Dropping it fails all calls.
pub(super) struct Connection {
    pub(super) state: Shared,
    /// `None` at the client.
    handler: Option<Handler>,
}

impl Connection {
    pub(super) fn new(liveness: Liveness, handler: Option<Handler>) -> Self {
        Self { state: Shared::new(State::new(liveness).into()), handler }
    }

    /// Reads and writes until the connection ends.
    pub(super) async fn run(self, io: impl AsyncRead + AsyncWrite + Send + 'static) -> End {
        let (reader, writer) = tokio::io::split(io);
        let writing = AbortOnDropHandle::new(tokio::spawn(write(Arc::clone(&self.state), writer)));
        let Err(end) = tokio::select! {
            biased;
            read = self.read(reader) => read,
            written = writing => written.unwrap_or_else(|panic| Err(End::Io(panic.into()))),
        };
        if let End::Violation(error) = &end {
            log_limited!(WARN, %error, "another broker has broken the protocol and is disconnected; please report this");
        }
        tracing::debug!(reason = %end, "a connection between brokers has ended");
        self.state.lock().end(&end.to_string());
        end
    }

    async fn read(&self, mut socket: ReadHalf<impl AsyncRead>) -> Result<Infallible, End> {
        let (mut buffer, mut is_overdue) = (Vec::with_capacity(2 * MAX_PAYLOAD), false);
        loop {
            let Liveness { interval, timeout } = self.state.lock().liveness();
            // A new one each time: a timer that is reset still wakes the process at its former deadline.
            let silence = sleep(if is_overdue { interval } else { timeout });
            tokio::select! {
                biased;
                count = socket.read_buf(&mut buffer) => {
                    if count? == 0 {
                        return Err(End::Closed);
                    }
                    self.take_frames(&mut buffer)?;
                    is_overdue = false;
                }
                // In two steps: after a pause of this process the timer can fire before the runtime has seen the socket.
                () = silence => {
                    if std::mem::replace(&mut is_overdue, true) {
                        return Err(End::Silent(timeout + interval));
                    }
                }
            }
        }
    }

    /// Handles the complete frames in the buffer, and removes them.
    fn take_frames(&self, buffer: &mut Vec<u8>) -> Result<(), Violation> {
        let mut rest = buffer.as_slice();
        while let Some((id, frame)) = Frame::decode(&mut rest)? {
            self.on_frame(id, frame)?;
        }
        buffer.drain(..buffer.len() - rest.len());
        Ok(())
    }

    fn on_frame(&self, id: CallId, frame: Frame<'_>) -> Result<(), Violation> {
        let state = &self.state;
        match frame {
            Frame::Ping { millis } => {
                let mut state = state.lock();
                if self.handler.is_some() {
                    state.adopt_liveness(millis, id);
                }
                state.on_ping(millis);
            }
            Frame::Open { method } => {
                call::accept(state, id, method, self.handler.as_ref().ok_or(Violation::UnexpectedOpen)?)?;
            }
            Frame::Data { remaining, part } => state.lock().on_data(id, remaining, part)?,
            Frame::Credit { bytes } => state.lock().on_credit(id, bytes)?,
            Frame::Finish => state.lock().on_finish(id),
            Frame::Close { code, text } => {
                let status = Status::new(i32::from(code).into(), String::from_utf8_lossy(text));
                match self.handler {
                    Some(_) => state.lock().on_cancel(id, status),
                    None => state.lock().on_close(id, status),
                }
            }
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.state.lock().end("this node has closed the connection");
    }
}

/// Writes the outbox, and pings at the interval that the peer wants. The first ping is due at once.
async fn write(state: Shared, mut socket: WriteHalf<impl AsyncWrite>) -> Result<Infallible, End> {
    let (mut bytes, mut pings) = (Vec::new(), ticks(Liveness::DEFAULT.interval));
    loop {
        let interval = state.lock().peer_interval();
        if interval != pings.period() {
            pings = ticks(interval);
        }
        tokio::select! {
            biased;
            waiting = poll_fn(|cx| state.lock().outbox.poll_len(cx)) => {
                // Each write costs a TLS record, a system call and a wake-up of the peer, so the other ready tasks add their frames
                // first (docs/adr/0036-gathered-writes.md).
                if waiting < RECORD_BYTES {
                    yield_now().await;
                }
            }
            _ = pings.tick() => state.lock().send_ping(),
        }
        bytes = state.lock().outbox.take(bytes);
        socket.write_all(&bytes).await?;
        socket.flush().await?;
        bytes.clear();
        bytes.shrink_to(2 * WRITE_BYTES);
    }
}
