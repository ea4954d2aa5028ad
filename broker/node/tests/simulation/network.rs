//! Byte streams between machines, with what TCP shows of a bad network: bytes are late or held up, and connections break.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use covey_peer::{Accepted, ConnectError, Protocol};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use crate::history;
use crate::scheduler::{TICK, now};

pub(crate) const GRPC_CONNECTIONS: &str = "gRPC connections";

/// The ordinals of a sender and a receiver.
pub(crate) type Link = (usize, usize);

/// The network; cheap to clone.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Longest time that a write takes on a link that is not slow.
    delay: Duration,
    /// See [`Plan::without_frames`](crate::plan::Plan::without_frames).
    without_frames: Option<usize>,
    listeners: BTreeMap<usize, mpsc::Sender<Accepted<Socket>>>,
    /// Open pipes by number. Those of one connection differ in the lowest bit.
    pipes: BTreeMap<u64, Pipe>,
    /// Number of the next pipe.
    opened: u64,
    /// Numbers of the pipes that are looked at, by time.
    due: BTreeMap<Duration, Vec<u64>>,
    /// Time until which a link carries nothing.
    cut: BTreeMap<Link, Duration>,
    /// Time until which the connections that the first node opens to the second carry nothing, in both directions.
    blocked: BTreeMap<Link, Duration>,
    /// Time until which a link is slow.
    slow: BTreeMap<Link, Duration>,
}

/// One direction of a connection.
struct Pipe {
    link: Link,
    /// The client and the server of the connection.
    call: Link,
    stalled_until: Duration,
    /// Writes on their way, each with its earliest arrival. `None` is the end of the stream.
    writes: VecDeque<(Duration, Option<Bytes>)>,
    arrived: mpsc::UnboundedSender<Bytes>,
}

impl Network {
    pub(crate) fn new(delay: Duration, without_frames: Option<usize>) -> Self {
        Self(Arc::new(Mutex::new(State { delay, without_frames, ..State::default() })))
    }

    pub(crate) fn listen(&self, ordinal: usize) -> mpsc::Receiver<Accepted<Socket>> {
        let (listener, incoming) = mpsc::channel(128);
        let former = self.0.lock().listeners.insert(ordinal, listener);
        drop(former);
        incoming
    }

    /// Waits until both directions carry bytes, and connects. Fails if no process listens.
    pub(crate) async fn connect(self, from: usize, to: usize) -> Result<(Socket, Protocol), ConnectError> {
        let links = [(from, to), (to, from)];
        tokio::time::sleep(TICK).await;
        while links.iter().any(|link| self.0.lock().held_until(*link, (from, to)).is_some()) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let [there, back] = links.map(|link| self.0.lock().open(link, (from, to)));
        let socket = |pipe, arrived| Socket { network: self.clone(), pipe, arrived, unread: Bytes::new() };
        let (near, far) = (socket(there.0, back.1), socket(back.0, there.1));
        let address = SocketAddr::from(([127, 0, 1, from.try_into().unwrap()], 0));
        let protocol = if self.0.lock().without_frames.is_some_and(|node| [from, to].contains(&node)) {
            history::count(GRPC_CONNECTIONS);
            Protocol::Grpc
        } else {
            Protocol::Frames
        };
        let listener = self.0.lock().listeners.get(&to).cloned();
        let is_accepted =
            listener.is_some_and(|listener| listener.try_send(Accepted { io: far, address, protocol }).is_ok());
        is_accepted
            .then_some((near, protocol))
            .ok_or_else(|| ConnectError::Connect(io::ErrorKind::ConnectionRefused.into()))
    }

    /// Holds up the bytes of a link, at least until then.
    pub(crate) fn cut(&self, link: Link, until: Duration) {
        self.0.lock().cut.entry(link).and_modify(|end| *end = until.max(*end)).or_insert(until);
    }

    /// Holds up the connections from one node to another, at least until then, as a stateful firewall does.
    pub(crate) fn block(&self, call: Link, until: Duration) {
        self.0.lock().blocked.entry(call).and_modify(|end| *end = until.max(*end)).or_insert(until);
    }

    /// Delays each write on a link by up to 300 ms, so that connections overtake each other.
    pub(crate) fn slow_down(&self, link: Link, until: Duration) {
        self.0.lock().slow.insert(link, until);
    }

    /// Ends each stream from a machine with a probability. Bytes on their way are lost.
    pub(crate) fn break_streams(&self, from: usize, probability: f64) {
        let mut state = self.0.lock();
        let mut broken = Vec::new();
        for (number, pipe) in &mut state.pipes {
            if pipe.link.0 == from && rand::random_bool(probability) {
                pipe.writes.clear();
                broken.push(*number);
            }
        }
        for number in broken {
            state.send(number, None);
        }
    }

    /// Holds up about half of the streams from a machine, as lost segments do. Half of those connections then break for the
    /// sender alone, so that its next connection overtakes what it has sent.
    pub(crate) fn stall_streams(&self, from: usize, until: Duration) {
        let mut state = self.0.lock();
        let mut broken = Vec::new();
        for (number, pipe) in &mut state.pipes {
            if pipe.link.0 == from && rand::random() {
                pipe.stalled_until = until;
                broken.extend(rand::random::<bool>().then_some(number ^ 1));
            }
        }
        for number in broken {
            if let Some(back) = state.pipes.get_mut(&number) {
                back.stalled_until = now() + Duration::from_millis(rand::random_range(0..200));
            }
            state.send(number, None);
        }
    }

    /// Delivers what is due.
    pub(crate) fn step(&self) {
        let mut state = self.0.lock();
        while let Some(due) = state.due.first_entry().filter(|due| *due.key() <= now()) {
            for number in due.remove() {
                state.deliver(number);
            }
        }
    }
}

impl State {
    /// Returns the time until which one direction of a connection carries nothing; `None` if it carries bytes now.
    fn held_until(&self, link: Link, call: Link) -> Option<Duration> {
        self.cut.get(&link).max(self.blocked.get(&call)).copied().filter(|until| *until > now())
    }

    fn open(&mut self, link: Link, call: Link) -> (u64, mpsc::UnboundedReceiver<Bytes>) {
        let (arrived, receiver) = mpsc::unbounded_channel();
        self.pipes
            .insert(self.opened, Pipe { link, call, stalled_until: Duration::ZERO, writes: VecDeque::new(), arrived });
        self.opened += 1;
        (self.opened - 1, receiver)
    }

    /// Returns `false` if the stream has ended.
    fn send(&mut self, number: u64, write: Option<Bytes>) -> bool {
        let Some(pipe) = self.pipes.get_mut(&number) else { return false };
        let longest = if self.slow.get(&pipe.link) > Some(&now()) { Duration::from_millis(300) } else { self.delay };
        let arrival = now().max(pipe.stalled_until) + rand::random_range(Duration::ZERO..longest);
        pipe.writes.push_back((arrival, write));
        self.due.entry(arrival).or_default().push(number);
        true
    }

    fn deliver(&mut self, number: u64) {
        if let Some(until) = self.pipes.get(&number).and_then(|pipe| self.held_until(pipe.link, pipe.call)) {
            return self.due.entry(until).or_default().push(number);
        }
        let Some(pipe) = self.pipes.get_mut(&number) else { return };
        while let Some((_, write)) = pipe.writes.pop_front_if(|(arrival, _)| *arrival <= now()) {
            let Some(bytes) = write else { return drop(self.pipes.remove(&number)) };
            history::trace(&bytes);
            drop(pipe.arrived.send(bytes));
        }
    }
}

/// One end of a connection.
pub(crate) struct Socket {
    network: Network,
    /// Number of the pipe to the other end.
    pipe: u64,
    arrived: mpsc::UnboundedReceiver<Bytes>,
    /// Rest of the last write that has arrived.
    unread: Bytes,
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            self.unread = std::task::ready!(self.arrived.poll_recv(cx)).unwrap_or_default();
        }
        let length = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let is_sent = buf.is_empty() || self.network.0.lock().send(self.pipe, Some(Bytes::copy_from_slice(buf)));
        Poll::Ready(if is_sent { Ok(buf.len()) } else { Err(io::ErrorKind::BrokenPipe.into()) })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.0.lock().send(self.pipe, None);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.network.0.lock().send(self.pipe, None);
    }
}
