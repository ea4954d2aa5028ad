//! The byte stream of a connection: it gathers writes, and owns a value for its lifetime.
//!
//! HTTP/2 flushes after each message. Each flush costs a TLS record, a system call and a wake-up of the peer, although the
//! messages of other groups are often ready too. So a task of its own writes them, after the other ready tasks have run
//! (docs/adr/0036-gathered-writes.md).

use std::io;
use std::mem::swap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

/// Most bytes that wait for the writing task. It has as many again while it writes.
const GATHERED_BYTES: usize = 128 << 10;
/// Bytes of a full TLS record (RFC 8446, section 5.1). From this many on the task waits for no more.
const RECORD_BYTES: usize = 16 << 10;
/// Bytes that may wait unsent in a socket. An HTTP/2 ping waits behind them, and the 4 MiB that Linux allows would need a link of 2 MB/s
/// to pass within its timeout.
const UNSENT_BYTES: u32 = 128 << 10;

/// Sets the options of a socket between two nodes.
pub(super) fn tune(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES)
}

/// A stream and the value that is dropped with it. Written bytes are sent without a flush, and a flush does not wait for that. A
/// shutdown does. Dropping the stream drops the bytes that are not sent.
#[derive(Debug)]
pub(super) struct Stream<S, T> {
    reader: ReadHalf<S>,
    outgoing: Arc<Outgoing>,
    /// `None` once its result was returned.
    writer: Option<AbortOnDropHandle<io::Result<()>>>,
    held: T,
}

/// Bytes on their way to the writing task.
#[derive(Debug, Default)]
struct Outgoing {
    state: Mutex<Gathered>,
    /// Notified when there are bytes, and at the shutdown.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Gathered {
    bytes: Vec<u8>,
    /// True after the shutdown, and after a write has failed.
    is_closed: bool,
    /// Waits for room.
    waker: Option<Waker>,
}

impl<S: AsyncRead + AsyncWrite + Send + 'static, T> Stream<S, T> {
    /// Spawns the writing task.
    pub(super) fn new(io: S, held: T) -> Self {
        let ((reader, writer), outgoing) = (tokio::io::split(io), Arc::<Outgoing>::default());
        let writer = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&outgoing).write_to(writer)));
        Self { reader, outgoing, writer: Some(writer), held }
    }
}

impl Outgoing {
    /// Writes the gathered bytes until the shutdown or an error.
    async fn write_to(self: Arc<Self>, mut socket: WriteHalf<impl AsyncWrite>) -> io::Result<()> {
        let mut bytes = Vec::new();
        loop {
            self.changed.notified().await;
            if self.state.lock().bytes.len() < RECORD_BYTES {
                yield_now().await;
            }
            let is_closed = self.change(|state| {
                swap(&mut state.bytes, &mut bytes);
                state.is_closed
            });
            let written = async {
                socket.write_all(&bytes).await?;
                socket.flush().await
            };
            written.await.inspect_err(|_| self.change(|state| state.is_closed = true))?;
            if is_closed {
                return socket.shutdown().await;
            }
            bytes.clear();
        }
    }

    /// Changes the state, and wakes the task that waits for room.
    fn change<R>(&self, change: impl FnOnce(&mut Gathered) -> R) -> R {
        let mut state = self.state.lock();
        let (result, waker) = (change(&mut state), state.waker.take());
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        result
    }
}

impl<S: AsyncRead, T: Unpin> AsyncRead for Stream<S, T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buf)
    }
}

impl<S, T: Unpin> AsyncWrite for Stream<S, T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.outgoing.state.lock();
        let before = state.bytes.len();
        if state.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if before == GATHERED_BYTES {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        for buf in bufs {
            let room = GATHERED_BYTES - state.bytes.len();
            state.bytes.extend_from_slice(buf.get(..room).unwrap_or(buf));
        }
        let taken = state.bytes.len() - before;
        drop(state);
        if before == 0 {
            self.outgoing.changed.notify_one();
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.state.lock().is_closed = true;
        self.outgoing.changed.notify_one();
        let Some(writer) = &mut self.writer else { return Poll::Ready(Ok(())) };
        let ended = ready!(Pin::new(writer).poll(cx));
        self.writer = None;
        Poll::Ready(ended?)
    }
}

impl<S, T: Clone + Send + Sync + 'static> Connected for Stream<S, T> {
    type ConnectInfo = T;

    fn connect_info(&self) -> T {
        self.held.clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};

    use super::*;

    fn pair(socket_bytes: usize) -> (Stream<DuplexStream, ()>, DuplexStream) {
        let (ours, theirs) = duplex(socket_bytes);
        (Stream::new(ours, ()), theirs)
    }

    #[tokio::test]
    async fn the_bytes_of_tasks_that_are_ready_leave_together() {
        let (mut stream, mut peer) = pair(100);
        stream.write_all(b"first ").await.unwrap();
        stream.flush().await.unwrap();
        // It runs after the writing task.
        let other = tokio::spawn(async move {
            let mut bytes = [0; 100];
            assert!(peer.read(&mut bytes).now_or_never().is_none(), "the first bytes have left alone");
            stream.write_all(b"second").await.unwrap();
            let count = peer.read(&mut bytes).await.unwrap();
            assert_eq!(&bytes[..count], b"first second");
        });
        other.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_bytes_arrive_in_order_before_the_end() {
        let (mut stream, mut peer) = pair(5000);
        let sent: Vec<u8> = (0..500_000_u32).flat_map(u32::to_le_bytes).collect();
        let (mut received, parts) = (Vec::new(), sent.clone());
        let writing = tokio::spawn(async move {
            for part in parts.chunks(7001) {
                stream.write_all(part).await.unwrap();
            }
            stream.shutdown().await.unwrap();
        });
        peer.read_to_end(&mut received).await.unwrap();
        writing.await.unwrap();
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    }

    /// Writes until the stream takes no more, and returns the bytes that it took.
    async fn fill(stream: &mut Stream<DuplexStream, ()>) -> usize {
        let mut taken = 0;
        for _ in 0..10 {
            taken += stream.write(&vec![0; 1 << 20]).now_or_never().map_or(0, Result::unwrap);
            yield_now().await;
        }
        taken
    }

    #[tokio::test]
    async fn a_peer_that_does_not_read_stops_the_writes_and_its_end_fails_them() {
        let (mut stream, peer) = pair(100);
        assert_eq!(fill(&mut stream).await, 2 * GATHERED_BYTES);
        let (written, ()) = tokio::join!(stream.write(b"more"), async { drop(peer) });
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert!(stream.shutdown().await.is_err());
    }

    #[tokio::test]
    async fn dropping_the_stream_closes_a_socket_that_takes_nothing() {
        let (mut stream, mut peer) = pair(100);
        fill(&mut stream).await;
        drop(stream);
        assert_eq!(peer.read_to_end(&mut Vec::new()).await.unwrap(), 100);
    }
}
