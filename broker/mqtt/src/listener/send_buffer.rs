//! Bounds the unsent bytes that the kernel holds for the clients of a node.
//!
//! The send buffer of a socket grows to 4 MiB, and counts towards the memory limit of the container. It also lets a client pause,
//! suits the speed of its link, and is delivered after a close without a reset. So a socket may use it, but beyond [`FREE_BYTES`] only as far as a
//! budget has room. The limit is `TCP_NOTSENT_LOWAT`, which does not count the bytes in flight.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf, copy, sink};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep, timeout};
use tracing::debug;

use crate::budget::{Budget, Charge};
use crate::eviction::{Buffered, MIN_THRESHOLD};

/// Unsent bytes that every socket may have.
const FREE_BYTES: usize = 64 << 10;
/// Interval at which a socket finds out how much of its grant it still needs.
const REVIEW_AFTER: Duration = Duration::from_secs(1);
/// Time for which the bytes of a grant are still sent after the close.
const LINGER: Duration = Duration::from_secs(10);

/// A client's socket whose unsent bytes are bounded.
#[derive(Debug)]
pub(super) struct BoundedSocket {
    /// `None` once it is reset, and while it is dropped.
    stream: Option<TcpStream>,
    budget: Budget,
    /// Boxed, since most sockets have none.
    grant: Option<Box<Grant>>,
}

/// A higher limit of one socket.
#[derive(Debug)]
struct Grant {
    bytes: usize,
    /// `None` once the socket is shut down: it is then always writable, so a review would learn nothing.
    review: Option<Pin<Box<Sleep>>>,
    _charge: Charge,
}

impl BoundedSocket {
    pub(super) fn new(stream: TcpStream, budget: Budget) -> Self {
        if let Err(error) = set_limit(&stream, FREE_BYTES) {
            debug!(%error, "failed to limit the send buffer of a client socket");
        }
        Self { stream: Some(stream), budget, grant: None }
    }

    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn limit(&self) -> usize {
        self.grant.as_ref().map_or(FREE_BYTES, |grant| grant.bytes)
    }

    /// Charges a new limit, which the socket has already.
    fn charge(&mut self, bytes: usize) {
        let grant = || Grant { bytes, review: Some(Box::pin(sleep(REVIEW_AFTER))), _charge: self.budget.charge(bytes) };
        self.grant = (bytes > FREE_BYTES).then(|| Box::new(grant()));
    }

    /// Doubles the limit until the socket takes bytes. Returns `None`, and keeps the limit, if the send buffer or the budget ends before.
    fn write_with_grant(&mut self, slices: &[IoSlice<'_>]) -> io::Result<Option<usize>> {
        let Some(stream) = &self.stream else { return Ok(None) };
        let (socket, held) = (SockRef::from(stream), self.limit());
        let (most, mut bytes) = (socket.send_buffer_size()?, held);
        loop {
            // Not through tokio, which does not try again before the kernel has woken it.
            match socket.send_vectored(slices) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => {
                    if bytes > held {
                        self.charge(bytes);
                    }
                    return written.map(Some);
                }
            }
            if bytes >= most || self.budget.is_exceeded() {
                return set_limit(stream, held).map(|()| None);
            }
            bytes *= 2;
            set_limit(stream, bytes)?;
        }
    }

    /// Lowers the limit to the least one at which the socket is writable.
    fn review(&mut self) -> io::Result<()> {
        let Some(stream) = &self.stream else { return Ok(()) };
        let bytes = set_least_writable_limit(stream, FREE_BYTES, self.limit())?;
        self.charge(bytes);
        Ok(())
    }

    /// Returns the unsent bytes, rounded up to a power of two; 0 if they are fewer than [`MIN_THRESHOLD`]. A full send buffer counts as
    /// twice the limit.
    fn unsent(&self, stream: &TcpStream) -> io::Result<usize> {
        // A socket is writable below half of its limit, and the last segment can double its unsent bytes.
        let least = set_least_writable_limit(stream, 2 * MIN_THRESHOLD, 4 * self.limit());
        set_limit(stream, self.limit())?;
        least.map(|least| if least > 2 * MIN_THRESHOLD { least / 2 } else { 0 })
    }

    /// Reviews the grant if that is due, and has the task woken for the next review.
    fn review_if_due(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Some(review) = self.grant.as_mut().and_then(|grant| grant.review.as_mut())
            && review.as_mut().poll(cx).is_ready()
        {
            self.review()?;
        }
        Ok(())
    }

    /// Reviews the grant for the last time, before the socket is shut down.
    fn end_reviews(&mut self) -> io::Result<()> {
        if self.grant.as_ref().is_some_and(|grant| grant.review.is_some()) {
            self.review()?;
        }
        if let Some(grant) = &mut self.grant {
            grant.review = None;
        }
        Ok(())
    }
}

fn set_limit(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    SockRef::from(stream).set_tcp_notsent_lowat(u32::try_from(bytes).unwrap_or(u32::MAX))
}

/// Sets the limit to `from`, and doubles it until the socket is writable or the limit is `to`. Returns that limit. A write would not
/// tell: the kernel appends to the last segment at any limit.
fn set_least_writable_limit(stream: &TcpStream, from: usize, to: usize) -> io::Result<usize> {
    let mut bytes = from;
    loop {
        set_limit(stream, bytes)?;
        if bytes >= to || poll(&mut [PollFd::new(stream, PollFlags::OUT)], Some(&Timespec::default())) == Ok(1) {
            return Ok(bytes);
        }
        bytes *= 2;
    }
}

impl Buffered for BoundedSocket {
    fn buffered(&self) -> usize {
        let Some(stream) = &self.stream else { return 0 };
        let unread = ioctl_fionread(stream).ok().and_then(|bytes| usize::try_from(bytes).ok());
        // After an error the next read or write ends the connection.
        unread.unwrap_or(0) + self.unsent(stream).unwrap_or(0)
    }

    fn reset(&mut self) {
        self.grant = None;
        if let Some(stream) = self.stream.take() {
            // Errors no longer matter: the connection has ended.
            drop(stream.set_zero_linger());
        }
    }
}

impl AsyncRead for BoundedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.review_if_due(cx)?;
        self.stream()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for BoundedSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.review_if_due(cx)?;
        let written = match slices {
            [one] => self.stream()?.poll_write(cx, one),
            _ => self.stream()?.poll_write_vectored(cx, slices),
        };
        // A task that has only used up its turn needs no grant.
        if written.is_ready() || !tokio::task::coop::has_budget_remaining() {
            return written;
        }
        // The task is registered now, and is woken when the socket is below its limit.
        self.write_with_grant(slices)?.map_or(Poll::Pending, |written| Poll::Ready(Ok(written)))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end_reviews()?;
        self.stream()?.poll_shutdown(cx)
    }
}

impl Drop for BoundedSocket {
    /// The kernel would keep the bytes of a grant for minutes. They stay charged for [`LINGER`], and are then discarded.
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else { return };
        // Errors no longer matter: the connection has ended.
        drop(self.end_reviews());
        let (Some(mut stream), Some(grant)) = (self.stream.take(), self.grant.take()) else { return };
        runtime.spawn(async move {
            let until_broken = async {
                stream.shutdown().await?;
                copy(&mut (&mut stream).take(FREE_BYTES as u64), &mut sink()).await?;
                // A client that has closed its side may still read.
                std::future::pending::<io::Result<()>>().await
            };
            drop(timeout(LINGER, until_broken).await);
            drop(stream.set_zero_linger());
            drop((stream, grant));
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::net::TcpListener;
    use tokio::task::coop::unconstrained;

    use super::*;

    const LIMIT: usize = 400 << 10;

    /// Writes to a new client that does not read, until the socket takes no more. Returns both ends and the bytes that it took.
    async fn filled(budget: &Budget) -> (BoundedSocket, TcpStream, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accepted = listener.accept().await.unwrap().0;
        accepted.writable().await.unwrap();
        let (mut socket, mut written) = (BoundedSocket::new(accepted, budget.clone()), 0);
        while let Some(bytes) = unconstrained(socket.write(&[7; 1024])).now_or_never() {
            written += bytes.unwrap();
        }
        (socket, client, written)
    }

    #[tokio::test]
    async fn the_kernel_holds_much_for_a_client_that_does_not_read_only_while_the_budget_has_room() {
        let budget = Budget::new(LIMIT);
        let (first, second) = (filled(&budget).await, filled(&budget).await);
        assert_eq!(budget.used(), 512 << 10, "the first grant above the limit");
        // The client has some bytes, and the kernel fills the segment that it has begun.
        let besides = SockRef::from(&first.1).recv_buffer_size().unwrap() + (64 << 10);
        assert!((512 << 10..=(512 << 10) + besides).contains(&first.2), "{} bytes", first.2);
        assert!((FREE_BYTES..=FREE_BYTES + besides).contains(&second.2), "{} bytes", second.2);
    }

    #[tokio::test]
    async fn a_client_that_reads_again_gets_everything_and_returns_its_grant() {
        let budget = Budget::new(LIMIT);
        let (mut socket, mut client, written) = filled(&budget).await;
        let (more, mut all) = (vec![7; 8 << 20], vec![0; written + (8 << 20)]);
        let both = async { tokio::try_join!(socket.write_all(&more), client.read_exact(&mut all)) };
        timeout(Duration::from_mins(1), both).await.expect("the writer was not woken").unwrap();
        timeout(2 * REVIEW_AFTER, socket.read_u8()).await.unwrap_err();
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test]
    async fn a_grant_stays_while_its_bytes_are_unsent() {
        let budget = Budget::new(LIMIT);
        let (mut socket, _client, _) = filled(&budget).await;
        for _ in 0..2 {
            timeout(REVIEW_AFTER * 3 / 2, socket.read_u8()).await.unwrap_err();
            assert_eq!(budget.used(), 512 << 10);
            socket.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_socket_tells_its_unsent_bytes_and_keeps_its_limit() {
        let (socket, mut client, written) = filled(&Budget::new(LIMIT)).await;
        assert!((512 << 10..=1 << 20).contains(&socket.buffered()), "{} bytes", socket.buffered());
        let limit = SockRef::from(socket.stream.as_ref().unwrap()).tcp_notsent_lowat().unwrap();
        assert_eq!(limit, 512 << 10);
        client.read_exact(&mut vec![0; written]).await.unwrap();
        assert_eq!(socket.buffered(), 0);
    }

    #[tokio::test]
    async fn the_bytes_of_a_grant_are_sent_after_the_close() {
        let (socket, mut client, written) = filled(&Budget::new(LIMIT)).await;
        client.shutdown().await.unwrap();
        drop(socket);
        assert_eq!(client.read_to_end(&mut vec![]).await.unwrap(), written);
    }

    #[tokio::test]
    async fn they_stay_charged_until_they_are_discarded() {
        let budget = Budget::new(LIMIT);
        let (socket, mut client, _) = filled(&budget).await;
        tokio::time::pause();
        drop(socket);
        sleep(LINGER / 2).await;
        assert!(budget.is_exceeded());
        sleep(LINGER).await;
        assert_eq!(budget.used(), 0);
        assert_eq!(client.read_to_end(&mut vec![]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
