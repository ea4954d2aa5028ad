//! The only loop of a node. Each turn reads the ready sockets, and puts all requests into one entry and all entries into one sync.
//!
//! A node leads the log of its own clients, so it forwards no request. Invariant: an answer or a delivery leaves only when its entry is
//! on this disk and, in a cluster, on another one. A SUBACK waits for all nodes, since each must know the topic.

use std::collections::{HashMap, VecDeque};
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::fd::OwnedFd;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::BytesMut;
use covey_codec::ProtocolVersion::V311;
use covey_codec::packet::{Ack, AckProperties, ConnAck, Publish, SubAck};
use covey_codec::{Decoder, MqttStr, Packet, PacketId, QoS, ReasonCode, encode};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use socket2::SockRef;

use crate::link::{Frame, Message, Socket};
use crate::log::Log;

/// Key of the listener in the events. Lower keys are the positions of the peers, and higher ones are clients.
const LISTENER: u64 = 2;
/// Most bytes of one read, and of one packet.
const READ_BYTES: usize = 64 << 10;
/// Most sockets that one turn reads.
const EVENTS: usize = 1024;

/// The nodes that get an entry without a subscription.
#[derive(Clone, Copy)]
pub(crate) enum Replication {
    /// All, as in Raft.
    All,
    /// Only the next one, which makes a majority.
    Majority,
}

impl Replication {
    /// Returns the number of peers, from the first on, that get all entries.
    fn followers(self) -> usize {
        match self {
            Self::All => usize::MAX,
            Self::Majority => 1,
        }
    }
}

struct Peer {
    socket: Socket,
    /// Last entry of this node that the peer has on its disk.
    stored: u64,
    /// Last entry of the peer that it has sent in this turn.
    received: Option<u64>,
}

struct Client {
    socket: Socket,
    decoder: Decoder,
    deliveries: u16,
}

/// A request whose entry is not committed.
struct Waiting {
    index: u64,
    client: u64,
    answer: Packet,
    message: Option<Message>,
}

/// The only subscriber of a topic.
#[derive(Clone, Copy)]
enum Route {
    Client(u64),
    Peer(usize),
}

pub(crate) struct Node {
    poll: OwnedFd,
    listener: TcpListener,
    replication: Replication,
    peers: Vec<Peer>,
    clients: HashMap<u64, Client>,
    last_client: u64,
    /// Clients with bytes to write.
    unflushed: Vec<u64>,
    routes: HashMap<String, Route>,
    log: Log,
    /// Requests of the next entry, and the topics to which they subscribe.
    requests: BytesMut,
    topics: Vec<String>,
    /// Last entry of this node. It is on this disk when a turn begins.
    index: u64,
    waiting: VecDeque<Waiting>,
}

impl Node {
    /// Returns a node with these connections to at most two others.
    pub(crate) fn new(listener: TcpListener, links: Vec<Socket>, log: Log, replication: Replication) -> Result<Self> {
        ensure!(links.len() as u64 <= LISTENER, "a cluster has at most three nodes");
        // Accepted sockets inherit the second option only.
        listener.set_nonblocking(true)?;
        SockRef::from(&listener).set_tcp_nodelay(true)?;
        let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(&poll, &listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
        for (key, link) in (0..).zip(&links) {
            epoll::add(&poll, &link.stream, EventData::new_u64(key), EventFlags::IN)?;
        }
        let peers = links.into_iter().map(|socket| Peer { socket, stored: 0, received: None }).collect();
        let (clients, unflushed, routes, requests, topics, index, waiting) = Default::default();
        let last_client = LISTENER;
        Ok(Self {
            poll,
            listener,
            replication,
            peers,
            clients,
            last_client,
            unflushed,
            routes,
            log,
            requests,
            topics,
            index,
            waiting,
        })
    }

    /// Serves until another node ends.
    pub(crate) fn run(mut self) -> Result<()> {
        let (mut events, mut scratch) = (Vec::with_capacity(EVENTS), vec![0; READ_BYTES]);
        loop {
            rustix::io::retry_on_intr(|| epoll::wait(&self.poll, spare_capacity(&mut events), None))?;
            for event in events.drain(..) {
                match event.data.u64() {
                    LISTENER => self.accept()?,
                    key if key < LISTENER => self.read_peer(usize::try_from(key)?, &mut scratch)?,
                    key => self.read_client(key, &mut scratch)?,
                }
            }
            self.answer_committed()?;
            self.propose()?;
            self.flush()?;
            self.log.sync()?;
            self.confirm_entries()?;
            self.answer_committed()?;
            self.flush()?;
        }
    }

    /// Accepts all sockets that wait, so that their CONNECTs share an entry.
    fn accept(&mut self) -> Result<()> {
        loop {
            let stream = match self.listener.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                accepted => accepted?.0,
            };
            self.last_client += 1;
            epoll::add(&self.poll, &stream, EventData::new_u64(self.last_client), EventFlags::IN)?;
            let client = Client { socket: Socket::new(stream), decoder: Decoder::new(READ_BYTES), deliveries: 0 };
            self.clients.insert(self.last_client, client);
        }
    }

    fn peer(&mut self, position: usize) -> Result<&mut Peer> {
        self.peers.get_mut(position).context("no such peer")
    }

    fn read_peer(&mut self, position: usize, scratch: &mut [u8]) -> Result<()> {
        ensure!(self.peer(position)?.socket.read(scratch), "another node has ended");
        while let Some(frame) = self.peer(position)?.socket.next_frame()? {
            match frame {
                Frame::Entry { index, requests, topics } => {
                    self.log.append(&requests)?;
                    self.routes.extend(topics.into_iter().map(|topic| (topic, Route::Peer(position))));
                    self.peer(position)?.received = Some(index);
                }
                Frame::Stored { index } => self.peer(position)?.stored = index,
                Frame::Deliver(message) => self.deliver(message)?,
            }
        }
        Ok(())
    }

    fn read_client(&mut self, key: u64, scratch: &mut [u8]) -> Result<()> {
        let Some(mut client) = self.clients.remove(&key) else { return Ok(()) };
        let mut is_open = client.socket.read(scratch);
        while let Some(packet) = client.decoder.decode(&mut client.socket.input)? {
            match packet {
                Packet::Disconnect(_) => is_open = false,
                // A broker may store these later, with another entry.
                Packet::PubAck(_) | Packet::PubComp(_) => {}
                request => self.take_request(key, request)?,
            }
        }
        if is_open {
            self.clients.insert(key, client);
        }
        Ok(())
    }

    /// Puts a request into the next entry, and prepares its answer.
    fn take_request(&mut self, client: u64, request: Packet) -> Result<()> {
        encode(&request, V311, &mut self.requests)?;
        let (answer, message) = match request {
            Packet::Connect(_) => (Packet::ConnAck(Box::new(ConnAck::new(false, ReasonCode::Success))), None),
            Packet::Publish(Publish { qos, topic, payload, packet_id: Some(id), .. }) => {
                let answer = if qos == QoS::ExactlyOnce { Packet::PubRec } else { Packet::PubAck };
                (answer(Ack::success(id)), Some(Message { topic: topic.to_string(), qos, payload }))
            }
            Packet::PubRec(ack) => (Packet::PubRel(ack), None),
            Packet::PubRel(ack) => (Packet::PubComp(ack), None),
            Packet::Subscribe(subscribe) => {
                let mut reasons = Vec::new();
                for wanted in subscribe.subscriptions {
                    self.routes.insert(wanted.filter.to_string(), Route::Client(client));
                    self.topics.push(wanted.filter.to_string());
                    reasons.push(ReasonCode::try_from(u8::from(wanted.options.qos))?);
                }
                let (packet_id, properties) = (subscribe.packet_id, AckProperties::default());
                (Packet::SubAck(SubAck { packet_id, properties, reasons }), None)
            }
            other => bail!("the minimal broker does not take {other:?}"),
        };
        self.waiting.push_back(Waiting { index: self.index + 1, client, answer, message });
        Ok(())
    }

    /// Makes an entry of the requests, if there are any.
    fn propose(&mut self) -> Result<()> {
        if self.requests.is_empty() {
            return Ok(());
        }
        self.index += 1;
        self.log.append(&self.requests)?;
        let followers = if self.topics.is_empty() { self.replication } else { Replication::All }.followers();
        let (requests, topics) = (self.requests.split().freeze(), std::mem::take(&mut self.topics));
        let entry = Frame::Entry { index: self.index, requests, topics };
        self.peers.iter_mut().take(followers).try_for_each(|peer| peer.socket.push_frame(&entry))
    }

    fn confirm_entries(&mut self) -> Result<()> {
        for peer in &mut self.peers {
            if let Some(index) = peer.received.take() {
                peer.socket.push_frame(&Frame::Stored { index })?;
            }
        }
        Ok(())
    }

    fn answer_committed(&mut self) -> Result<()> {
        let stored = self.peers.iter().map(|peer| peer.stored);
        let on_all = stored.clone().min().unwrap_or(self.index);
        let on_majority = stored.take(self.replication.followers()).max().unwrap_or(self.index);
        let is_committed = |request: &mut Waiting| {
            request.index <= if matches!(request.answer, Packet::SubAck(_)) { on_all } else { on_majority }
        };
        while let Some(Waiting { client, answer, message, .. }) = self.waiting.pop_front_if(is_committed) {
            // The latency of a message ends at its subscriber, so that is served first.
            message.map_or(Ok(()), |message| self.deliver(message))?;
            self.send(client, &answer)?;
        }
        Ok(())
    }

    fn deliver(&mut self, message: Message) -> Result<()> {
        match self.routes.get(&message.topic).copied() {
            Some(Route::Peer(position)) => self.peer(position)?.socket.push_frame(&Frame::Deliver(message)),
            Some(Route::Client(key)) => {
                let Some(client) = self.clients.get_mut(&key) else { return Ok(()) };
                client.deliveries = client.deliveries % u16::MAX + 1;
                let (packet_id, Message { topic, qos, payload }) = (PacketId::new(client.deliveries), message);
                let publish = Publish { qos, topic: MqttStr::new(&topic)?, packet_id, payload, ..Publish::default() };
                self.send(key, &Packet::Publish(publish))
            }
            None => Ok(()),
        }
    }

    fn send(&mut self, key: u64, packet: &Packet) -> Result<()> {
        let Some(client) = self.clients.get_mut(&key) else { return Ok(()) };
        if client.socket.output.is_empty() {
            self.unflushed.push(key);
        }
        Ok(encode(packet, V311, &mut client.socket.output)?)
    }

    /// Writes once to each socket that has output.
    fn flush(&mut self) -> Result<()> {
        self.peers.iter_mut().try_for_each(|peer| peer.socket.flush())?;
        for key in self.unflushed.drain(..) {
            if self.clients.get_mut(&key).is_some_and(|client| client.socket.flush().is_err()) {
                self.clients.remove(&key);
            }
        }
        Ok(())
    }
}
