//! The memory that one client takes in the process and in the kernel.

use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use nix::sys::socket::getsockopt;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::net::TcpStream;
use tracing::debug;

use self::option::MemoryInfo;
use super::MIN_BYTES;
use crate::budget::narrow;
use crate::scheduler::Class;

mod option {
    use nix::{getsockopt_impl, libc, sockopt_impl};

    sockopt_impl!(
        /// The first six counters of `SO_MEMINFO`, in bytes (`SK_MEMINFO_*` in `linux/sock_diag.h`; Linux 4.12).
        MemoryInfo,
        GetOnly,
        libc::SOL_SOCKET,
        libc::SO_MEMINFO,
        [u32; 6]
    );
}

/// The socket of one client and the counters of its memory. The client's task and the [`Eviction`](super::Eviction) share it.
#[derive(Debug)]
pub(crate) struct Footprint {
    /// `None` once it is reset. The task locks it for each read and write.
    socket: Mutex<Option<TcpStream>>,
    /// Bytes of the connection's buffers and of its waiting messages, as of its last turn.
    buffers: AtomicU32,
    /// The part of `buffers` that is room for the rest of a large packet.
    reserved: AtomicU32,
    /// Received bytes that its TLS session holds.
    tls: AtomicU32,
    /// Bytes of the access rules that only this client holds.
    rules: AtomicU32,
    /// Hash of the name of its user. Clients that are not admitted share 0.
    user: AtomicU32,
    /// Bytes that the client held when it was evicted; 0 until then.
    evicted: AtomicU32,
    /// Wakes the task at the eviction.
    task: AtomicWaker,
}

impl Footprint {
    pub(super) fn new(socket: Option<TcpStream>) -> Self {
        let (buffers, reserved, tls, rules, user, evicted, task) = Default::default();
        Self { socket: Mutex::new(socket), buffers, reserved, tls, rules, user, evicted, task }
    }

    /// Notes the bytes of the connection's buffers and of its waiting messages, and the part of them that is only `reserved`.
    pub(crate) fn set_buffers(&self, bytes: usize, reserved: usize) {
        self.buffers.store(narrow(bytes), Relaxed);
        self.reserved.store(narrow(reserved), Relaxed);
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved.load(Relaxed) as usize
    }

    /// Notes the received bytes that the TLS session holds.
    pub(crate) fn set_tls_bytes(&self, bytes: usize) {
        self.tls.store(narrow(bytes), Relaxed);
    }

    pub(crate) fn tls_bytes(&self) -> usize {
        self.tls.load(Relaxed) as usize
    }

    /// Notes the bytes of the access rules that only this client holds.
    pub(crate) fn set_rule_bytes(&self, bytes: usize) {
        self.rules.store(narrow(bytes), Relaxed);
    }

    pub(super) fn rule_bytes(&self) -> usize {
        self.rules.load(Relaxed) as usize
    }

    /// Notes the user as which the client is admitted.
    pub(crate) fn set_user(&self, class: Class) {
        if let Class::User(hash) = class {
            self.user.store(hash, Relaxed);
        }
    }

    pub(super) fn user(&self) -> u32 {
        self.user.load(Relaxed)
    }

    /// Returns all bytes that the client holds. It takes a system call.
    pub(super) fn bytes(&self) -> usize {
        self.buffers.load(Relaxed) as usize
            + self.tls_bytes()
            + self.rule_bytes()
            + self.socket.lock().as_ref().map_or(0, |socket| queues(socket).sum())
    }

    /// Locks the socket.
    ///
    /// # Errors
    /// Fails if the socket was reset. The error is that of [`Footprint::check`] if the client is evicted.
    pub(crate) fn socket(&self) -> io::Result<MappedMutexGuard<'_, TcpStream>> {
        let gone = |_| self.check().err().unwrap_or_else(|| io::ErrorKind::NotConnected.into());
        MutexGuard::try_map(self.socket.lock(), Option::as_mut).map_err(gone)
    }

    /// Returns whether the kernel holds at least `bytes` that the client has not acknowledged.
    pub(crate) fn has_unsent(&self, bytes: usize) -> bool {
        self.socket.lock().as_ref().is_some_and(|socket| queues(socket).unsent >= bytes)
    }

    /// Resets the connection if the kernel holds at least [`MIN_BYTES`] for it. An emptier socket stays, so that its client can read the DISCONNECT.
    pub(crate) fn reset_unless_empty(&self) {
        let socket = self.socket.lock().take_if(|socket| queues(socket).sum() >= MIN_BYTES);
        if let Some(socket) = socket {
            // Errors no longer matter: the connection has ended.
            drop(socket.set_zero_linger());
        }
    }

    /// Makes the task of a client end. `bytes` is what the client holds, and must be more than 0.
    pub(super) fn evict(&self, bytes: usize) {
        self.evicted.store(narrow(bytes), Relaxed);
        self.task.wake();
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.evicted.load(Relaxed) > 0
    }

    /// Checks that the client may stay.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::OutOfMemory`] if it is evicted.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.evicted.load(Relaxed) {
            0 => Ok(()),
            bytes => Err(io::Error::new(
                io::ErrorKind::OutOfMemory,
                format!("the node is above its memory watermark, and this connection holds about {bytes} bytes"),
            )),
        }
    }

    /// Ready with the error of [`Footprint::check`] once the client is evicted. Only the task of the client may call it.
    pub(crate) fn poll_evicted(&self, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.task.register(cx.waker());
        self.check().err().map_or(Poll::Pending, Poll::Ready)
    }

    /// Returns a future for [`Footprint::poll_evicted`].
    pub(crate) fn evicted(&self) -> impl Future<Output = io::Error> {
        poll_fn(move |cx| self.poll_evicted(cx))
    }
}

/// Bytes that the kernel has allocated for a socket, with the overhead of small segments.
#[derive(Debug)]
struct Queues {
    /// Includes segments that are out of order.
    unread: usize,
    /// Includes segments that are not acknowledged.
    unsent: usize,
}

impl Queues {
    fn sum(&self) -> usize {
        self.unread + self.unsent
    }
}

/// Reads `SO_MEMINFO`. Returns empty queues if that fails, as it does in sandboxes without this option.
fn queues(socket: &TcpStream) -> Queues {
    let [unread, .., unsent] = getsockopt(socket, MemoryInfo).unwrap_or_else(|error| {
        debug!(%error, "failed to read the memory of a client socket; it counts as empty");
        [0; 6]
    });
    Queues { unread: unread as usize, unsent: unsent as usize }
}
