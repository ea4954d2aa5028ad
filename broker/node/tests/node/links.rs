//! Links between the nodes of a test cluster that can be cut: each node reaches each other one through a relay of its own.

use std::collections::BTreeSet;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Ordinals of the node that connects and of the one that it connects to.
type Link = (usize, usize);

/// The relays of a cluster. They end with the runtime of the test.
pub(crate) struct Links {
    /// For each node, the port at which it reaches ordinal 0.
    pub(crate) ports: Vec<u16>,
    cuts: watch::Sender<BTreeSet<Link>>,
}

impl Links {
    /// Starts the relays for nodes that listen from `port` on. They take the next `count` × `count` ports.
    pub(crate) async fn start(port: u16, count: u16) -> Self {
        let ports: Vec<u16> = (1..=count).map(|node| port + node * count).collect();
        let cuts = watch::Sender::new(BTreeSet::new());
        for (from, first) in ports.iter().enumerate() {
            for to in 0..count {
                let listener = TcpListener::bind(("127.0.0.1", first + to)).await.unwrap();
                let cuts = cuts.subscribe();
                tokio::spawn(async move {
                    while let Ok((socket, _)) = listener.accept().await {
                        tokio::spawn(relay(socket, port + to, (from, to.into()), cuts.clone()));
                    }
                });
            }
        }
        Self { ports, cuts }
    }

    /// Lets nothing pass between two nodes. Neither is told: their connections stay open.
    pub(crate) fn cut(&self, one: usize, other: usize) {
        self.cuts.send_modify(|cuts| cuts.extend([(one, other), (other, one)]));
    }

    /// Lets no call of one node reach the other. Calls in the other direction are answered.
    pub(crate) fn cut_calls(&self, from: usize, to: usize) {
        self.cuts.send_modify(|cuts| cuts.extend([(from, to)]));
    }

    /// Ends all cuts, and closes the connections that were cut.
    pub(crate) fn heal(&self) {
        self.cuts.send_modify(BTreeSet::clear);
    }
}

async fn relay(mut caller: TcpStream, port: u16, link: Link, mut cuts: watch::Receiver<BTreeSet<Link>>) {
    let Ok(mut called) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    drop((caller.set_nodelay(true), called.set_nodelay(true)));
    tokio::select! {
        biased;
        _ = cuts.wait_for(|cuts| cuts.contains(&link)) => {}
        _ = tokio::io::copy_bidirectional(&mut caller, &mut called) => return,
    }
    drop(cuts.wait_for(|cuts| !cuts.contains(&link)).await);
}
