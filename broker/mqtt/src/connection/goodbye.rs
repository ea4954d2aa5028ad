//! Closes a stream so that its peer can read the last packet.
//!
//! Closing a socket with unread bytes resets the connection, and the peer may lose what it has not read. So the node discards what still
//! arrives. No rate of a client counts those bytes, so all connections that are closing share one.

use std::future::poll_fn;
use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::rate::Rate;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::shared_rate::{Cost, SharedRate, Unit};
use super::wire::Output;

/// Time to send the last packet and for the peer to close.
const LINGER: Duration = Duration::from_secs(1);
/// Time for which the close waits for the end of the session, which may take an election.
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that a node discards. The burst lets a client finish a packet that is far too large, and then read the refusal.
const DISCARD_RATE: Rate = Rate { per_second: NonZeroU32::new(16 << 20).unwrap(), burst: Duration::from_secs(2) };
/// Bytes of the first read. Most peers send nothing more.
const FIRST_READ: usize = 512;
/// Bytes of each further read. A shorter one counts as much.
const READ: usize = 16 << 10;

/// Closes the streams of one node; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Closer {
    discards: Arc<SharedRate>,
}

impl Closer {
    pub(super) fn new() -> Self {
        Self { discards: SharedRate::full(DISCARD_RATE, Unit::Bytes, Instant::now()) }
    }

    /// Writes the remaining bytes, closes the writing side and reads until the peer closes, for at most [`LINGER`].
    ///
    /// Waits for `ended` first, for at most [`END_TIMEOUT`]. A peer that has sent a WebSocket close frame or closed its writing
    /// side may still wait for the close, so the end of its stream does not shorten that wait.
    pub(super) async fn say_goodbye<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut io: IO,
        mut output: Output,
        ended: Option<BoxFuture<'static, ()>>,
    ) {
        if let Some(ended) = ended {
            // The stream closes also if the end is not committed in time.
            timeout(END_TIMEOUT, ended).await.ok();
        }
        let farewell = async {
            poll_fn(|cx| output.poll_write(&mut io, cx)).await?;
            io.shutdown().await?;
            self.read_to_end(&mut io).await
        };
        // Errors no longer matter: the connection has ended.
        drop(timeout(LINGER, farewell).await);
    }

    /// Discards what the peer sends until it closes.
    async fn read_to_end<IO: AsyncRead + Unpin>(&self, io: &mut IO) -> io::Result<()> {
        // On the heap: the task of every connection has room for its largest state.
        let mut rest = vec![0; FIRST_READ];
        while io.read(&mut rest).await? > 0 {
            if rest.len() == READ {
                Box::pin(self.discards.take(Cost::one(READ))).await;
            }
            rest.resize(READ, 0);
            // The peer may have megabytes on their way.
            yield_now().await;
        }
        Ok(())
    }
}
