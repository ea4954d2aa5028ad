//! Both ends of a connection over a pipe in memory. The test takes the place of the service.

mod calls;
mod flow;
mod peers;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::stream::{BoxStream, repeat};
use tokio::io::{DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::socket::{Connection, End};
use super::{Client, Liveness};
use crate::message::Messages;

/// A call at the server.
struct Accepted {
    requests: Messages<Bytes>,
    replies: UnboundedSender<Result<Bytes, Status>>,
}

struct Server {
    calls: UnboundedReceiver<Accepted>,
    task: JoinHandle<End>,
}

impl Server {
    fn on(io: DuplexStream) -> Self {
        let (accept, calls) = unbounded();
        let handler = move |_, requests| {
            let (replies, outgoing) = unbounded();
            accept.unbounded_send(Accepted { requests, replies }).unwrap();
            outgoing.boxed()
        };
        Self { calls, task: tokio::spawn(Connection::new(Liveness::DEFAULT, Some(Box::new(handler))).run(io)) }
    }

    async fn accept(&mut self) -> Accepted {
        within(self.calls.next()).await.unwrap()
    }
}

fn client_on(io: DuplexStream) -> Client {
    Client::start(io, Liveness::DEFAULT, CancellationToken::new())
}

fn pair() -> (Client, Server) {
    let (near, far) = duplex(64 << 10);
    (client_on(near), Server::on(far))
}

/// Returns endless messages of a length, and the number of those that the connection has taken.
fn flood(length: usize) -> (BoxStream<'static, Bytes>, Arc<AtomicUsize>) {
    let taken = Arc::<AtomicUsize>::default();
    let counted = Arc::clone(&taken);
    (repeat(Bytes::from(vec![0; length])).inspect(move |_| _ = counted.fetch_add(1, Relaxed)).boxed(), taken)
}

fn texts<const N: usize>(texts: [&'static str; N]) -> BoxStream<'static, Bytes> {
    futures::stream::iter(texts.map(Bytes::from)).boxed()
}

/// Reads a direction to its end, and returns its messages and its status.
async fn read_all(mut messages: Messages<Bytes>) -> (Vec<Bytes>, Code) {
    let mut all = Vec::new();
    loop {
        match within(messages.next()).await {
            Some(Ok(message)) => all.push(message),
            Some(Err(status)) => return (all, status.code()),
            None => return (all, Code::Ok),
        }
    }
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_mins(1), future).await.expect("the connection is stuck")
}

/// Returns when all other tasks wait: only then does a paused clock advance.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}
