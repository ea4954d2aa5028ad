//! Many calls over one byte stream, as length-delimited frames (docs/adr/0067-plain-frames.md).
//!
//! ```text
//!  messages -> task of the call -> window -> outbox -> writer ~~~~ reader -> inbox of the call -> messages
//!                                    ^------------------- Credit ----------------------------------'
//!
//!  client:  Open  Data...  Finish      or Close at any time, which cancels
//!  server:        Data...  Close
//! ```
//!
//! Invariant: a direction ends without an error only after all its messages.
//!
//! One lock guards the [`State`] of a connection, and one each inbox. The first is never taken under the second, and no code of
//! a caller runs under either.

mod call;
mod inbox;
mod outbox;
mod socket;
mod state;
#[cfg(test)]
mod tests;
mod window;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use self::socket::Connection;
use self::state::State;
use crate::message::Messages;

type Shared = Arc<Mutex<State>>;

/// Returns the replies to a call, given the number of its method and its requests. It runs in the reader, so it must not block.
pub(crate) type Handler = Box<dyn Fn(u32, Messages<Bytes>) -> Messages<Bytes> + Send + Sync>;

/// How one end of a connection notices that the other one is gone: it ends the connection after a silence of `interval + timeout`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Liveness {
    /// Interval of the pings.
    pub interval: Duration,
    /// Time by which a ping may be late.
    pub timeout: Duration,
}

impl Liveness {
    /// The times of the clients that need no faster ones, and of a server until its client names others.
    pub const DEFAULT: Self = Self { interval: Duration::from_secs(1), timeout: Duration::from_secs(2) };
}

/// A frame that no correct peer sends. It ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Violation {
    #[error("a frame of kind {kind} is malformed")]
    Malformed { kind: u8 },
    #[error("a call was opened out of order, or by the server")]
    UnexpectedOpen,
    #[error("the connection has too many calls")]
    TooManyCalls,
    #[error("data does not continue the messages of its call")]
    UnexpectedData,
    #[error("data exceeds the window or the size of a message")]
    TooMuchData,
    #[error("credit exceeds the bytes that were sent")]
    TooMuchCredit,
}

/// The end of a connection that opens calls; cheap to clone.
#[derive(Clone)]
pub(crate) struct Client {
    state: Shared,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The state has the payloads of clients.
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Spawns the tasks of the connection, which cancel `ended` when it ends.
    pub(crate) fn start(
        io: impl AsyncRead + AsyncWrite + Send + 'static,
        liveness: Liveness,
        ended: CancellationToken,
    ) -> Self {
        let (connection, ended) = (Connection::new(liveness, None), ended.drop_guard());
        let state = Arc::clone(&connection.state);
        let task = tokio::spawn(async move {
            connection.run(io).await;
            drop(ended);
        });
        Self { state, _task: Arc::new(AbortOnDropHandle::new(task)) }
    }
}

/// Answers the calls on a byte stream until it ends.
pub(crate) async fn serve(io: impl AsyncRead + AsyncWrite + Send + 'static, handler: Handler) {
    Connection::new(Liveness::DEFAULT, Some(handler)).run(io).await;
}

fn cancelled() -> Status {
    Status::cancelled("the call is over")
}
