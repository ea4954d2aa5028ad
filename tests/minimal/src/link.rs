//! Buffered sockets, and the frames between two nodes.
//!
//! Sockets block. The node reads one only when it is ready, and the windows of the benchmark fit into the buffers of the kernel.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::Result;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use covey_codec::QoS;
use serde::{Deserialize, Serialize};

/// Pause between two attempts to reach a node that has not started yet.
const RETRY: Duration = Duration::from_millis(10);

/// A message on its way to its subscriber.
#[derive(Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) topic: String,
    pub(crate) qos: QoS,
    pub(crate) payload: Bytes,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Frame {
    /// An entry of the sender's log, with the topics to which its clients subscribe in it.
    Entry { index: u64, requests: Bytes, topics: Vec<String> },
    /// The sender has this entry of the receiver's log on its disk.
    Stored { index: u64 },
    /// A committed message for a client of the receiver.
    Deliver(Message),
}

pub(crate) struct Socket {
    pub(crate) stream: TcpStream,
    pub(crate) input: BytesMut,
    pub(crate) output: BytesMut,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self { stream, input: BytesMut::new(), output: BytesMut::new() }
    }

    /// Reads once, through `scratch`. Returns `false` if the connection has ended.
    pub(crate) fn read(&mut self, scratch: &mut [u8]) -> bool {
        let count = self.stream.read(scratch).unwrap_or(0);
        self.input.extend_from_slice(scratch.split_at(count).0);
        count > 0
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.output.split())
    }

    pub(crate) fn push_frame(&mut self, frame: &Frame) -> Result<()> {
        let encoded = postcard::to_stdvec(frame)?;
        self.output.put_u32(u32::try_from(encoded.len())?);
        self.output.extend_from_slice(&encoded);
        Ok(())
    }

    /// Returns the next frame that has arrived in full.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>> {
        let Some((length, rest)) = self.input.split_first_chunk() else { return Ok(None) };
        let Some(encoded) = rest.get(..u32::from_be_bytes(*length) as usize) else { return Ok(None) };
        let frame = postcard::from_bytes(encoded)?;
        self.input.advance(length.len() + encoded.len());
        Ok(Some(frame))
    }
}

/// Returns a connection to each other node, beginning with the next one. Node `n` listens at `port + n`.
pub(crate) fn connect_all(port: u16, own: u16, nodes: u16) -> Result<Vec<Socket>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port + own))?;
    let mut links = Vec::new();
    for other in 0..own {
        let mut stream = loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port + other)) {
                Ok(stream) => break stream,
                Err(_) => std::thread::sleep(RETRY),
            }
        };
        stream.write_all(&own.to_be_bytes())?;
        links.push((other, stream));
    }
    for _ in own + 1..nodes {
        let (mut stream, mut other) = (listener.accept()?.0, [0; 2]);
        stream.read_exact(&mut other)?;
        links.push((u16::from_be_bytes(other), stream));
    }
    links.sort_by_key(|(other, _)| (other + nodes - own) % nodes);
    links.into_iter().map(|(_, stream)| Ok(stream.set_nodelay(true).map(|()| Socket::new(stream))?)).collect()
}
