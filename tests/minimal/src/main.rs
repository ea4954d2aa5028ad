//! The minimal broker: a yardstick for `tests/bench`, and of no other use (docs/performance.md#the-minimal-broker).
//!
//! It makes the system calls that Covey's promises need, and as few others as possible: a request is answered when a majority of the
//! nodes has it on disk. It has no elections, recovery, queues, wildcards, passwords or TLS. A goal that it meets is therefore
//! not beyond the machine. One that it misses may still be reachable: it never waits for more requests, and does nothing during a sync.
//!
//! ```text
//! covey-minimal PORT NODE NODES all|majority
//! ```
//!
//! Node `n` of up to three takes clients at `PORT + n`, other nodes at `PORT + 3 + n`, and requests for metrics at `PORT + 6 + n`. Its log is in the
//! working directory. The last argument is the [`Replication`].

mod link;
mod log;
mod node;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use anyhow::{Result, bail};

use self::log::{Log, Syncs};
use self::node::{Node, Replication};

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [port, own, nodes, replication] = arguments.as_slice() else {
        bail!("usage: covey-minimal PORT NODE NODES all|majority");
    };
    let (port, own, nodes): (u16, u16, u16) = (port.parse()?, own.parse()?, nodes.parse()?);
    let replication = match replication.as_str() {
        "all" => Replication::All,
        "majority" => Replication::Majority,
        other => bail!("{other} is neither all nor majority"),
    };
    let log = Log::create("entries")?;
    let (metrics, syncs) = (TcpListener::bind((Ipv4Addr::LOCALHOST, port + 6 + own))?, log.syncs());
    std::thread::spawn(move || serve_metrics(&metrics, &syncs));
    let links = link::connect_all(port + 3, own, nodes)?;
    Node::new(TcpListener::bind((Ipv4Addr::LOCALHOST, port + own))?, links, log, replication)?.run()
}

/// Answers each HTTP request with the number and the time of the syncs, under the names that Covey has for them.
fn serve_metrics(listener: &TcpListener, syncs: &Arc<Syncs>) -> Result<()> {
    const NAME: &str = "mqtt_broker_storage_fsync_duration_seconds";
    loop {
        let (mut stream, _) = listener.accept()?;
        // A socket that is closed with unread bytes resets its connection.
        if stream.read(&mut [0; 4096])? > 0 {
            let (count, seconds) = (syncs.count(), syncs.time().as_secs_f64());
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{NAME}_count {count}\n{NAME}_sum {seconds}\n")?;
        }
    }
}
