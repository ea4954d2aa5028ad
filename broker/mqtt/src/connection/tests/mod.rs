//! Connections in front of a fake node, driven packet by packet, in paused time.

mod auth;
mod client;
mod client_limits;
mod counts;
mod deliver;
mod end;
mod eviction;
mod exchanges;
mod fake;
mod flush;
mod forwarded;
mod handshake;
mod hints;
mod late_turns;
mod listener;
mod listener_limits;
mod memory;
mod on_denial;
mod other_packets;
mod overdraft;
mod pace;
mod packet_ids;
mod publish;
mod resume;
mod stall;
mod subscribe;
mod transports;
mod users;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use covey_codec::packet::{ConnAck, Connect};
use covey_codec::{Packet, ProtocolVersion, ReasonCode};
use covey_contract::config::Rates;
use tokio::io::DuplexStream;
use tokio::time::Instant;

use self::client::{Client, connect};
use self::counts::Counts;
use self::fake::{Fake, Node, Rules};
use super::{Arrival, ClientCount, Context, Drain, Limits, serve};

const V5: ProtocolVersion = ProtocolVersion::V5;
const V311: ProtocolVersion = ProtocolVersion::V311;
const BOTH: [ProtocolVersion; 2] = [V5, V311];
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const SECOND: Duration = Duration::from_secs(1);

/// Keeps the thread busy for the topic `slow`.
fn take_time_if_slow(topic: &str) {
    if topic == "slow" {
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn limits() -> Limits {
    Limits {
        max_connections: 4,
        waiting_max: 100,
        max_packet_size: 4096,
        connect_size_max: 3000,
        connect_bytes_max: 6000,
        receive_maximum: 4,
        max_inflight: u16::MAX,
        subscription_identifiers: true,
        topic_alias_maximum: 2,
        held_bytes_max: 8192,
        max_subscriptions: 3,
        grants_in_part: false,
        expiry_when_unset: Duration::from_hours(2),
        expiry_max: Duration::from_secs(10_000),
        keep_alive_max: None,
        rates: Rates::default(),
        flapping: None,
        response_information: None,
        connect_timeout: 10 * SECOND,
        send_buffer_bytes_max: 1 << 20,
        write_timeout: 10 * SECOND,
        stall_timeout: 5 * SECOND,
    }
}

/// A fake node and the connections that it serves.
#[derive(Clone)]
struct Bench {
    fake: Arc<Fake>,
    rules: Arc<Rules>,
    counts: Arc<Counts>,
    drain: Drain,
    clients: ClientCount,
    context: Arc<Context<Node, Rules>>,
}

impl Bench {
    fn new() -> Self {
        Self::with(limits())
    }

    fn with(limits: Limits) -> Self {
        let node = Node::default();
        let (rules, counts, drain) = (Arc::new(Rules::default()), Arc::new(Counts::default()), Drain::default());
        let context = Context::new(
            Arc::new(node.clone()),
            Arc::clone(&rules),
            Arc::clone(&counts) as Arc<dyn super::Observer>,
            limits,
            drain.clone(),
        );
        Self { fake: node.0, rules, counts, drain, clients: ClientCount::default(), context }
    }

    fn arrival(&self) -> Arrival {
        let place = self.context.places().take(None).unwrap();
        let footprint = self.context.eviction().register(None);
        Arrival {
            address: PEER,
            since: Instant::now(),
            certificate: None,
            place,
            clients: self.clients.clone(),
            footprint,
        }
    }

    /// Returns a stream whose other end is served. It buffers `room` bytes in each direction.
    fn stream(&self, room: usize) -> DuplexStream {
        let (near, far) = tokio::io::duplex(room);
        self.drain.tasks().spawn(serve(far, self.arrival(), Arc::clone(&self.context)));
        near
    }

    /// Returns a client that has sent nothing yet.
    fn socket(&self, version: ProtocolVersion) -> Client {
        Client::new(self.stream(256 * 1024), version)
    }

    /// Sends the CONNECT and returns the client with the CONNACK.
    async fn try_connect(&self, connect: Connect) -> (Client, ConnAck) {
        let mut client = self.socket(connect.protocol_version);
        client.send(Packet::Connect(Box::new(connect))).await;
        let answer = client.connack().await;
        (client, answer)
    }

    async fn connect_with(&self, connect: Connect) -> Client {
        let (client, answer) = self.try_connect(connect).await;
        assert_eq!(answer.reason, ReasonCode::Success);
        client
    }

    async fn connect(&self, version: ProtocolVersion) -> Client {
        self.connect_with(connect(version)).await
    }

    /// Connects an MQTT 5 client that takes this many unacknowledged messages.
    async fn connect_with_receive_maximum(&self, maximum: u16) -> Client {
        let mut request = connect(V5);
        request.properties.receive_maximum = Some(maximum);
        self.connect_with(request).await
    }

    /// Waits until every connection has ended and has been counted.
    async fn all_over(&self) {
        self.drain.tasks().close();
        self.drain.tasks().wait().await;
        self.drain.tasks().reopen();
    }
}
