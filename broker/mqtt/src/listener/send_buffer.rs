//! Bounds the unsent bytes that the kernel holds for the clients of a node.
//!
//! The send buffer of a socket grows to 4 MiB, and counts towards the memory limit of the container. It also lets a client pause,
//! suits the speed of its link, and is delivered after a close without a reset. So a socket may use it, but beyond [`FREE_BYTES`] only as far as a
//! budget has room. The limit is `TCP_NOTSENT_LOWAT`, which does not count the bytes in flight.

use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Resource, getrlimit};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep, timeout};
use tracing::debug;

use crate::budget::{Budget, Charge};
use crate::eviction::{Eviction, Footprint, MIN_BYTES};

/// Unsent bytes that every socket may have.
const FREE_BYTES: usize = 64 << 10;
/// Interval at which a socket finds out how much of its grant it still needs.
const REVIEW_AFTER: Duration = Duration::from_secs(1);
/// Time for which unsent bytes are still sent after the close.
const LINGER: Duration = Duration::from_secs(10);

/// The bounds that the send buffers of a node share.
#[derive(Debug)]
pub(crate) struct SendBuffers {
    /// Bytes of all [grants](Grant).
    pub(crate) budget: Budget,
    /// One permit for each closed socket that may still linger.
    lingering: Arc<Semaphore>,
}

impl SendBuffers {
    /// Creates the bounds with a budget of this many bytes. Lingering sockets get an eighth of the file descriptors.
    pub(crate) fn new(bytes: usize) -> Arc<Self> {
        let descriptors = getrlimit(Resource::Nofile).current.and_then(|limit| u32::try_from(limit).ok());
        let lingering = Arc::new(Semaphore::new(descriptors.unwrap_or(u32::MAX) as usize / 8));
        Arc::new(Self { budget: Budget::new(bytes), lingering })
    }
}

/// A client's socket whose unsent bytes are bounded. Once the client is [evicted](crate::eviction), reads fail, and so do writes that would wait.
#[derive(Debug)]
pub(super) struct BoundedSocket {
    /// Holds the socket, which an eviction may reset from another thread.
    footprint: Arc<Footprint>,
    buffers: Arc<SendBuffers>,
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
    pub(super) fn new(stream: TcpStream, buffers: Arc<SendBuffers>, eviction: &Eviction) -> Self {
        if let Err(error) = set_limit(&stream, FREE_BYTES) {
            debug!(%error, "failed to limit the send buffer of a client socket");
        }
        Self { footprint: eviction.register(Some(stream)), buffers, grant: None }
    }

    pub(super) fn footprint(&self) -> &Arc<Footprint> {
        &self.footprint
    }

    fn limit(&self) -> usize {
        self.grant.as_ref().map_or(FREE_BYTES, |grant| grant.bytes)
    }

    /// Charges a new limit, which the socket has already.
    fn charge(&mut self, bytes: usize) {
        let grant =
            || Grant { bytes, review: Some(Box::pin(sleep(REVIEW_AFTER))), _charge: self.buffers.budget.charge(bytes) };
        self.grant = (bytes > FREE_BYTES).then(|| Box::new(grant()));
    }

    /// Doubles the limit until the socket takes bytes. Returns `None`, and keeps the limit, if the send buffer or the budget ends before.
    fn write_with_grant(&mut self, slices: &[IoSlice<'_>]) -> io::Result<Option<usize>> {
        let footprint = Arc::clone(&self.footprint);
        let stream = &*footprint.socket()?;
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
            if bytes >= most || self.buffers.budget.is_exceeded() {
                return set_limit(stream, held).map(|()| None);
            }
            bytes *= 2;
            set_limit(stream, bytes)?;
        }
    }

    /// Lowers the limit to the least one at which the socket is writable. A write would not tell: the kernel appends to the last
    /// segment at any limit.
    fn review(&mut self) -> io::Result<()> {
        let footprint = Arc::clone(&self.footprint);
        let stream = &*footprint.socket()?;
        let (held, mut bytes) = (self.limit(), FREE_BYTES);
        loop {
            set_limit(stream, bytes)?;
            if bytes >= held || poll(&mut [PollFd::new(stream, PollFlags::OUT)], Some(&Timespec::default())) == Ok(1) {
                self.charge(bytes);
                return Ok(());
            }
            bytes *= 2;
        }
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

impl AsyncRead for BoundedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.footprint.check()?;
        self.review_if_due(cx)?;
        let read = Pin::new(&mut *self.footprint.socket()?).poll_read(cx, buf);
        if read.is_ready() { read } else { self.footprint.poll_evicted(cx).map(Err) }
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
            [one] => Pin::new(&mut *self.footprint.socket()?).poll_write(cx, one),
            _ => Pin::new(&mut *self.footprint.socket()?).poll_write_vectored(cx, slices),
        };
        // A task that has only used up its turn needs no grant.
        if written.is_ready() || !tokio::task::coop::has_budget_remaining() {
            return written;
        }
        // The task is registered now, and is woken when the socket is below its limit.
        match self.write_with_grant(slices)? {
            Some(written) => Poll::Ready(Ok(written)),
            None => self.footprint.poll_evicted(cx).map(Err),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// A socket has nothing to flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end_reviews()?;
        Pin::new(&mut *self.footprint.socket()?).poll_shutdown(cx)
    }
}

impl Drop for BoundedSocket {
    /// The kernel would keep unsent bytes for minutes, out of the reach of an eviction. So a socket that has some stays open for a while.
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else { return };
        if !self.footprint.has_unsent(MIN_BYTES) {
            return;
        }
        // Errors no longer matter: the connection has ended.
        drop(self.end_reviews());
        let is_shut_down =
            || self.footprint.socket().is_ok_and(|socket| SockRef::from(&*socket).shutdown(Shutdown::Write).is_ok());
        match Arc::clone(&self.buffers.lingering).try_acquire_owned() {
            Ok(permit) if !self.footprint.is_evicted() && is_shut_down() => {
                runtime.spawn(linger(Arc::clone(&self.footprint), self.grant.take(), permit));
            }
            _ => self.footprint.reset_unless_empty(),
        }
    }
}

/// Keeps a closed socket and its grant until the client has all bytes, for at most [`LINGER`] or until an eviction. Then discards the rest.
async fn linger(footprint: Arc<Footprint>, _grant: Option<Box<Grant>>, _permit: OwnedSemaphorePermit) {
    footprint.set_tls_bytes(0);
    let delivered = async {
        while footprint.has_unsent(1) {
            sleep(REVIEW_AFTER).await;
        }
    };
    tokio::select! {
        _ = timeout(LINGER, delivered) => {}
        _ = footprint.evicted() => {}
    }
    footprint.reset_unless_empty();
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::task::coop::unconstrained;

    use super::*;
    use crate::eviction::Demand;

    const LIMIT: usize = 400 << 10;
    const ALL: Demand = Demand { excess: usize::MAX, tolerated: 0 };

    /// Writes to a new client that does not read, until the socket takes no more. Returns both ends and the bytes that it took.
    async fn filled(budget: &Budget) -> (BoundedSocket, TcpStream, usize) {
        filled_under(budget, &Eviction::default()).await
    }

    async fn filled_under(budget: &Budget, eviction: &Eviction) -> (BoundedSocket, TcpStream, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accepted = listener.accept().await.unwrap().0;
        accepted.writable().await.unwrap();
        let buffers = Arc::new(SendBuffers { budget: budget.clone(), lingering: Arc::new(Semaphore::new(1)) });
        let (mut socket, mut written) = (BoundedSocket::new(accepted, buffers, eviction), 0);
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

    #[tokio::test]
    async fn a_closed_socket_can_be_evicted_until_its_client_has_all_bytes() {
        let (budget, eviction) = (Budget::new(LIMIT), Eviction::default());
        // Only the first gets a grant.
        let sockets = [filled_under(&budget, &eviction).await, filled_under(&budget, &eviction).await];
        let (socket, mut reader, written) = filled_under(&budget, &eviction).await;
        drop(socket);
        let clients = sockets.map(|(_closed, client, _)| client);
        assert_eq!(reader.read_to_end(&mut vec![]).await.unwrap(), written);
        let released = async {
            while eviction.census().clients > 2 {
                sleep(REVIEW_AFTER / 10).await;
            }
        };
        timeout(LINGER / 2, released).await.expect("a socket without bytes lingers");
        assert_eq!(eviction.evict(ALL), 2);
        for mut client in clients {
            assert_eq!(client.read_to_end(&mut vec![]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn a_socket_is_reset_at_its_close_if_too_many_linger() {
        let budget = Budget::new(LIMIT);
        let (socket, mut client, _) = filled(&budget).await;
        let _other = Arc::clone(&socket.buffers.lingering).try_acquire_owned().unwrap();
        drop(socket);
        assert_eq!(budget.used(), 0);
        assert_eq!(client.read_to_end(&mut vec![]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn an_eviction_wakes_a_task_that_waits_to_read_or_to_write() {
        for is_reading in [true, false] {
            // It gets no grant, whose timer would wake the task too.
            let (budget, eviction) = (Budget::new(0), Eviction::default());
            let _others = budget.charge(1);
            let (mut socket, _client, _) = filled_under(&budget, &eviction).await;
            let task = tokio::spawn(async move {
                if is_reading { socket.read_u8().await.map(drop) } else { socket.write_all(&vec![7; 8 << 20]).await }
            });
            tokio::task::yield_now().await;
            assert_eq!(eviction.evict(ALL), 1);
            let ended = timeout(Duration::from_secs(10), task).await.expect("the task was not woken");
            assert_eq!(ended.unwrap().unwrap_err().kind(), io::ErrorKind::OutOfMemory);
        }
    }
}
