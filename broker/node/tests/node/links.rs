//! Links between the nodes of a test cluster that can be cut, delayed or throttled: each node reaches each other one through a
//! relay of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// Ordinals of the node that connects and of the one that it connects to.
type Link = (usize, usize);

/// Latency and rate limit of the links.
#[derive(Default)]
struct Delays {
    /// Time that bytes take in each direction of a link.
    latency: Mutex<BTreeMap<Link, Duration>>,
    /// Time that each byte occupies its connection.
    per_byte: Mutex<Duration>,
}

/// The relays of a cluster. They end with the runtime of the test.
pub(crate) struct Links {
    /// For each node, the port at which it reaches ordinal 0.
    pub(crate) ports: Vec<u16>,
    cuts: watch::Sender<BTreeSet<Link>>,
    delays: Arc<Delays>,
}

impl Links {
    /// Starts the relays for nodes that listen from `port` on. They take the next `count` × `count` ports.
    pub(crate) async fn start(port: u16, count: u16) -> Self {
        let ports: Vec<u16> = (1..=count).map(|node| port + node * count).collect();
        let cuts = watch::Sender::new(BTreeSet::new());
        let delays = Arc::new(Delays::default());
        for (from, first) in ports.iter().enumerate() {
            for to in 0..count {
                let listener = TcpListener::bind(("127.0.0.1", first + to)).await.unwrap();
                let (cuts, delays) = (cuts.subscribe(), delays.clone());
                tokio::spawn(async move {
                    while let Ok((socket, _)) = listener.accept().await {
                        tokio::spawn(relay(socket, port + to, (from, to.into()), cuts.clone(), delays.clone()));
                    }
                });
            }
        }
        Self { ports, cuts, delays }
    }

    /// Lets nothing pass between two nodes. Neither is told: their connections stay open.
    pub(crate) fn cut(&self, one: usize, other: usize) {
        self.cuts.send_modify(|cuts| cuts.extend([(one, other), (other, one)]));
    }

    /// Lets no call of one node reach the other. Calls in the other direction are answered.
    pub(crate) fn cut_calls(&self, from: usize, to: usize) {
        self.cuts.send_modify(|cuts| cuts.extend([(from, to)]));
    }

    /// Makes the bytes that two nodes send each other from now on take this time. They keep their order, so a long
    /// delay for a moment stalls the connections as a lost TCP segment does.
    pub(crate) fn delay(&self, one: usize, other: usize, each_way: Duration) {
        self.delays.latency.lock().extend([((one, other), each_way), ((other, one), each_way)]);
    }

    /// Does the same for the calls of one node to the other, and for their answers.
    pub(crate) fn delay_calls(&self, from: usize, to: usize, each_way: Duration) {
        self.delays.latency.lock().insert((from, to), each_way);
    }

    /// Lets each connection carry this many bytes a second in each direction.
    pub(crate) fn throttle(&self, bytes: u32) {
        *self.delays.per_byte.lock() = Duration::from_secs(1) / bytes;
    }

    /// Ends the cut of the calls of one node to the other.
    pub(crate) fn heal_calls(&self, from: usize, to: usize) {
        self.cuts.send_modify(|cuts| cuts.retain(|link| *link != (from, to)));
    }

    /// Ends all cuts, and closes the connections that were cut.
    pub(crate) fn heal(&self) {
        self.cuts.send_modify(BTreeSet::clear);
    }
}

async fn relay(
    mut caller: TcpStream,
    port: u16,
    link: Link,
    mut cuts: watch::Receiver<BTreeSet<Link>>,
    delays: Arc<Delays>,
) {
    let Ok(mut called) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    drop((caller.set_nodelay(true), called.set_nodelay(true)));
    let ((from_caller, to_caller), (from_called, to_called)) = (caller.split(), called.split());
    let calls = forward(from_caller, to_called, link, &delays);
    let answers = forward(from_called, to_caller, link, &delays);
    tokio::select! {
        biased;
        _ = cuts.wait_for(|cuts| cuts.contains(&link)) => {}
        _ = try_join(calls, answers) => return,
    }
    drop(cuts.wait_for(|cuts| !cuts.contains(&link)).await);
}

/// Copies one direction of a connection up to its end. It reads on while bytes wait, so that delays do not add up.
async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, link: Link, delays: &Delays) -> io::Result<()> {
    let (sender, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let read = async move {
        let (mut buffer, mut free_at) = (vec![0_u8; 8 << 10], Instant::now());
        loop {
            let count = from.read(&mut buffer).await?;
            free_at = free_at.max(Instant::now()) + *delays.per_byte.lock() * u32::try_from(count).unwrap();
            let due = free_at + delays.latency.lock().get(&link).copied().unwrap_or_default();
            if count == 0 || sender.send((due, buffer[..count].to_vec())).await.is_err() {
                return Ok::<(), io::Error>(());
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = waiting.recv().await {
            // A timer would add up to a millisecond to a link without a delay.
            if due > Instant::now() {
                sleep_until(due).await;
            }
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    try_join(read, write).await.map(drop)
}
