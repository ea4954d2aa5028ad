//! The answering end of a connection.
//!
//! Invariant: a call other than `Hello` reaches the service only if the last `Hello` of its connection was accepted.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use covey_contract::proto::{
    AwaitRouteReply, AwaitRouteRequest, Frame, HelloReply, HelloRequest, JoinReply, JoinRequest, ProposeReply,
    ProposeRequest, RaftReply, RaftRequest, ReadIndexReply, ReadIndexRequest, SnapshotChunk,
};
use futures::StreamExt as _;
use futures::future::ready;
use futures::stream::once;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;

use crate::frames;
use crate::message::{Messages, decode_all, encode, encode_all, only};
use crate::method::Method;

/// Answers the calls of a [`Client`](crate::Client), which describes them. By default a method fails with `UNIMPLEMENTED`.
///
/// Each call has its own task. Its future, or its stream of replies, is dropped when the caller cancels it or the connection ends.
#[tonic::async_trait]
pub trait Service: Send + Sync + 'static {
    /// A reply without a refusal allows the other calls on the connection. A refusal stops new ones; those in progress go on.
    fn hello(&self, request: HelloRequest, from: SocketAddr) -> HelloReply;

    async fn join(&self, _request: JoinRequest) -> Result<JoinReply, Status> {
        Err(unknown_method())
    }

    async fn raft(&self, _request: RaftRequest) -> Result<RaftReply, Status> {
        Err(unknown_method())
    }

    fn append(&self, _requests: Messages<RaftRequest>) -> Messages<RaftReply> {
        refusal(unknown_method())
    }

    async fn snapshot(&self, _chunks: Messages<SnapshotChunk>) -> Result<RaftReply, Status> {
        Err(unknown_method())
    }

    async fn propose(&self, _request: ProposeRequest) -> Result<ProposeReply, Status> {
        Err(unknown_method())
    }

    async fn read_index(&self, _request: ReadIndexRequest) -> Result<ReadIndexReply, Status> {
        Err(unknown_method())
    }

    fn shard(&self, _frames: Messages<Frame>) -> Messages<Frame> {
        refusal(unknown_method())
    }

    async fn renew(&self, _request: Frame) -> Result<Frame, Status> {
        Err(unknown_method())
    }

    fn transient(&self, _frames: Messages<Frame>) -> Messages<Frame> {
        refusal(unknown_method())
    }

    async fn await_route(&self, _request: AwaitRouteRequest) -> Result<AwaitRouteReply, Status> {
        Err(unknown_method())
    }
}

/// The client of one accepted connection, and the service that answers it; cheap to clone.
#[derive(Clone)]
pub struct Caller {
    service: Arc<dyn Service>,
    address: SocketAddr,
    /// True if its last `Hello` was accepted.
    is_accepted: Arc<AtomicBool>,
}

impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caller").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Caller {
    /// Returns the caller of a new connection from this address.
    pub fn new(service: Arc<dyn Service>, address: SocketAddr) -> Self {
        Self { service, address, is_accepted: Arc::default() }
    }

    /// Answers the frames of the connection until it ends. Dropping the future closes it, and cancels its calls.
    pub async fn serve_frames(self, io: impl AsyncRead + AsyncWrite + Send + 'static) {
        let answer = move |number, requests| match Method::with_number(number) {
            Some(method) => self.answer(method, requests),
            None => refusal(unknown_method()),
        };
        frames::serve(io, Box::new(answer)).await;
    }

    /// Returns the replies of a call.
    pub(crate) fn answer(&self, method: Method, requests: Messages<Bytes>) -> Messages<Bytes> {
        let service = Arc::clone(&self.service);
        match method {
            Method::Hello => reply(self.clone().hello(requests)),
            _ if !self.is_accepted.load(Ordering::Acquire) => {
                refusal(Status::failed_precondition("hello was not accepted on this connection"))
            }
            Method::Join => reply(async move { service.join(only(requests).await?).await }),
            Method::Raft => reply(async move { service.raft(only(requests).await?).await }),
            Method::Append => encode_all(service.append(decode_all(requests))),
            Method::Snapshot => reply(async move { service.snapshot(decode_all(requests)).await }),
            Method::Propose => reply(async move { service.propose(only(requests).await?).await }),
            Method::ReadIndex => reply(async move { service.read_index(only(requests).await?).await }),
            Method::Shard => encode_all(service.shard(decode_all(requests))),
            Method::Renew => reply(async move { service.renew(only(requests).await?).await }),
            Method::Transient => encode_all(service.transient(decode_all(requests))),
            Method::AwaitRoute => reply(async move { service.await_route(only(requests).await?).await }),
        }
    }

    async fn hello(self, requests: Messages<Bytes>) -> Result<HelloReply, Status> {
        let reply = self.service.hello(only(requests).await?, self.address);
        // Hellos are repeated, and a later process of the caller's disk may have started since the last one.
        self.is_accepted.store(reply.refused.is_empty(), Ordering::Release);
        Ok(reply)
    }
}

fn reply<T: Message + 'static>(answer: impl Future<Output = Result<T, Status>> + Send + 'static) -> Messages<Bytes> {
    once(answer).map(|answer| answer.map(encode)).boxed()
}

fn refusal<T: Send + 'static>(status: Status) -> Messages<T> {
    once(ready(Err(status))).boxed()
}

fn unknown_method() -> Status {
    Status::unimplemented("this version does not have the method")
}
