//! The buffers of one connection: bytes read but not decoded, and bytes encoded but not written.
//!
//! Only the functions that do I/O are generic over the stream. Invariant: an idle connection holds no buffer; both
//! buffers are freed when they become empty.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use covey_codec::packet::PublishRef;
use covey_codec::{DecodeError, Decoder, EncodeError, Packet, ProtocolVersion, encode, encode_head};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::pace::Request;
use crate::budget::ALLOWANCE;

/// Bytes of a read into an empty buffer.
const SHORT_READ: usize = 8 * 1024;
/// Bytes of a read after an incomplete packet.
const LONG_READ: usize = 16 * 1024;
/// Bytes after which the connection of a client that sends without a pause yields. The runtime would let it do 128 reads.
const RUN_BYTES: u32 = 256 * 1024;
/// Bytes as which a smaller packet counts towards [`RUN_BYTES`].
const RUN_BYTES_OF_PACKET: usize = 1024;
/// Bytes that an empty output reserves, so that it does not grow several times for the acknowledgements of one turn.
const FIRST_OUTPUT: usize = 256;
/// Unsent bytes above which a connection handles no more events or packets.
const HIGH_WATER: usize = 64 * 1024;
/// Bytes of a payload from which on it is sent from the buffer that all its receivers share, instead of a copy.
const SHARED_PAYLOAD: usize = 16 * 1024;

/// Bytes that are read before CONNECT is complete or has room in the budget. Most CONNECTs are smaller, also with a token.
pub(super) const FIRST_READ: usize = 4096;
/// User properties of one packet or will. Each takes time to check, and in a message 64 bytes besides its text.
const USER_PROPERTIES_MAX: usize = 256;

/// The reading half.
#[derive(Debug)]
pub(super) struct Input {
    decoder: Decoder,
    /// Bytes that are not decoded.
    bytes: BytesMut,
    /// Most bytes that may be buffered.
    limit: usize,
    /// Largest packet in bytes that the decoder accepts.
    max_packet_size: u32,
    /// Bytes that count towards [`RUN_BYTES`], since the stream had none or since [`Input::end_run`] returned `true`.
    run: u32,
}

impl Input {
    /// Creates an input for a CONNECT of up to `connect_size_max` bytes and further packets of up to `max_packet_size`.
    /// Reads at most [`FIRST_READ`] bytes until [`Input::expect`] or [`Input::open`] is called.
    pub(super) fn new(max_packet_size: u32, connect_size_max: usize) -> Self {
        let limit = usize::try_from(max_packet_size).unwrap_or(usize::MAX);
        let decoder = Decoder::new(limit).with_connect_limit(connect_size_max);
        let decoder = decoder.with_forwarded_user_properties(USER_PROPERTIES_MAX);
        Self { decoder, bytes: BytesMut::new(), limit: FIRST_READ, max_packet_size, run: 0 }
    }

    /// Returns the size in bytes of the first packet if it has filled the bytes that may be buffered. The decoder has accepted its size by then.
    pub(super) fn wants(&self) -> Option<usize> {
        Decoder::announced(&self.bytes).filter(|size| *size > self.limit && self.bytes.len() >= self.limit)
    }

    /// Allows a first packet of `size` bytes.
    pub(super) fn expect(&mut self, size: usize) {
        self.limit = size;
        // Reserved at once: growing step by step would take up to twice the size.
        self.bytes.reserve(size.saturating_sub(self.bytes.len()));
    }

    /// Removes the bound of the buffer. From now on the decoder and the reply queues bound the client.
    pub(super) fn open(&mut self) {
        self.limit = usize::MAX;
    }

    /// Returns the bytes that the buffer occupies.
    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns the buffered bytes of the next packet if it is incomplete; otherwise 0.
    pub(super) fn unfinished(&self) -> usize {
        let buffered = self.bytes.len();
        if Decoder::announced(&self.bytes).is_some_and(|size| size > buffered) { buffered } else { 0 }
    }

    /// Returns the size of the next packet, if it is incomplete and [`ALLOWANCE`] of it is buffered.
    fn large_packet(&self) -> Option<usize> {
        let buffered = self.bytes.len();
        if buffered < ALLOWANCE { None } else { Decoder::announced(&self.bytes).filter(|size| *size > buffered) }
    }

    /// Returns whether the buffer has to grow for the rest of a large packet.
    pub(super) fn needs_room(&self) -> bool {
        self.large_packet().is_some_and(|size| size > self.capacity())
    }

    /// Returns the size of a large packet that has its room and is incomplete; 0 if there is none.
    pub(super) fn reserved(&self) -> usize {
        self.large_packet().filter(|size| *size <= self.capacity()).unwrap_or(0)
    }

    /// Returns the bytes of a buffer for a large packet and the read that completes it.
    fn packet_room(&self) -> usize {
        // The decoder may not have seen the size yet.
        self.large_packet().unwrap_or(0).min(self.max_packet_size as usize) + LONG_READ
    }

    /// Returns the bytes by which the buffer has to grow for the rest of a large packet.
    pub(super) fn missing_room(&self) -> usize {
        if self.needs_room() { self.packet_room().saturating_sub(self.capacity()) } else { 0 }
    }

    /// Makes room for the rest of a large packet. All or nothing: clients with half a packet each could fill the budget, and none
    /// could go on.
    pub(super) fn reserve_packet(&mut self) {
        // `reserve` may double the capacity, which is more than the connection has borrowed.
        let mut bytes = BytesMut::with_capacity(self.packet_room());
        bytes.extend_from_slice(&self.bytes);
        self.bytes = bytes;
    }

    /// Returns the next packet if it is a request that is not too large, and all of it or [`SHORT_READ`] is buffered. A header alone
    /// would cost its sender nothing.
    pub(super) fn next_request(&self) -> Option<Request> {
        let has_begun =
            |size: &usize| *size <= self.max_packet_size as usize && self.bytes.len() >= SHORT_READ.min(*size);
        if self.is_subscription_next() {
            return Decoder::announced(&self.bytes).filter(has_begun).map(Request::Subscription);
        }
        Decoder::announced_publish(&self.bytes).filter(has_begun).map(Request::Publish)
    }

    /// Returns whether the next packet has the type SUBSCRIBE or UNSUBSCRIBE (MQTT 5, 2.1.2).
    pub(super) fn is_subscription_next(&self) -> bool {
        self.bytes.first().is_some_and(|header| matches!(header >> 4, 8 | 10))
    }

    /// Returns the protocol version once CONNECT has been decoded that far.
    pub(super) fn version(&self) -> Option<ProtocolVersion> {
        self.decoder.version()
    }

    /// Decodes the next packet and returns it with its size in bytes; `None` if it is incomplete.
    ///
    /// # Errors
    /// Fails if the packet is malformed, violates the protocol or is too large.
    pub(super) fn decode(&mut self) -> Result<Option<(Packet, usize)>, DecodeError> {
        let before = self.bytes.len();
        if before == 0 {
            return Ok(None);
        }
        let packet = self.decoder.decode(&mut self.bytes)?;
        let size = before - self.bytes.len();
        if packet.is_some() {
            self.extend_run(RUN_BYTES_OF_PACKET.saturating_sub(size));
        }
        let awaits_rest = packet.is_none() && self.bytes.len() < ALLOWANCE && self.limit == usize::MAX;
        if self.bytes.is_empty() {
            self.bytes = BytesMut::new();
        } else if size > ALLOWANCE || awaits_rest {
            // One byte of the next packet would keep the whole buffer.
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        Ok(packet.map(|packet| (packet, size)))
    }

    fn extend_run(&mut self, bytes: usize) {
        self.run = self.run.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Returns `true` after each [`RUN_BYTES`] that have come without a pause.
    pub(super) fn end_run(&mut self) -> bool {
        let is_long = self.run >= RUN_BYTES;
        self.run %= RUN_BYTES;
        is_long
    }

    /// Reads once and returns the number of bytes; 0 means the end of the stream.
    pub(super) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let room = self.limit.saturating_sub(self.bytes.len());
        let room = room.min(if self.bytes.is_empty() { SHORT_READ } else { LONG_READ });
        // The bytes go to the stack first, so that waiting for them allocates nothing.
        if self.bytes.len() < ALLOWANCE {
            let mut space = [MaybeUninit::uninit(); LONG_READ];
            let mut read = ReadBuf::uninit(space.get_mut(..room).unwrap_or_default());
            ready!(Pin::new(io).poll_read(cx, &mut read))?;
            self.bytes.extend_from_slice(read.filled());
            return Poll::Ready(Ok(read.filled().len()));
        }
        self.bytes.reserve(room);
        pin!(io.read_buf(&mut (&mut self.bytes).limit(room))).poll(cx)
    }
}

/// Reason why a packet was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unsent {
    /// It exceeds the client's maximum packet size [MQTT-3.1.2-24].
    TooLarge,
    /// The client's version cannot encode it.
    Unsayable,
}

impl From<EncodeError> for Unsent {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::TooLong => Self::TooLarge,
            EncodeError::NotInVersion | EncodeError::PacketId => Self::Unsayable,
        }
    }
}

/// The writing half.
#[derive(Debug)]
pub(super) struct Output {
    /// Shared payloads that are not written, each behind the encoded bytes that come before it.
    earlier: VecDeque<(Bytes, Bytes)>,
    /// Encoded bytes that are not written, behind all of `earlier`.
    bytes: BytesMut,
    version: ProtocolVersion,
    /// Maximum packet size of the client in bytes.
    limit: u32,
    /// Whether bytes were written and not flushed.
    unflushed: bool,
    /// Time since which the stream accepts no bytes although some are waiting.
    stalled: Option<Instant>,
    /// Bytes written since the last call of [`Output::take_sent`].
    taken: usize,
}

impl Output {
    /// Creates an output that encodes for `version` and queues no packet larger than `limit` bytes.
    pub(super) fn new(version: ProtocolVersion, limit: Option<u32>) -> Self {
        let limit = limit.unwrap_or(u32::MAX);
        Self {
            earlier: VecDeque::new(),
            bytes: BytesMut::new(),
            version,
            limit,
            unflushed: false,
            stalled: None,
            taken: 0,
        }
    }

    /// Returns whether [`Output::push`] would queue the packet.
    pub(super) fn accepts(&self, packet: &Packet) -> bool {
        packet.encoded_len(self.version).is_ok_and(|size| size <= self.limit as usize)
    }

    /// Queues one packet.
    ///
    /// # Errors
    /// Fails if the packet is too large for the client or cannot be encoded. Nothing is queued then.
    pub(super) fn push(&mut self, packet: &Packet) -> Result<(), Unsent> {
        let begin = self.bytes.len();
        if begin == 0 {
            self.bytes.reserve(FIRST_OUTPUT);
        }
        encode(packet, self.version, &mut self.bytes)?;
        if self.bytes.len() - begin > self.limit as usize {
            self.bytes.truncate(begin);
            return Err(Unsent::TooLarge);
        }
        Ok(())
    }

    /// Queues a PUBLISH. `following` returns the number of those that are expected before the next write.
    ///
    /// # Errors
    /// Fails as [`Output::push`] does.
    pub(super) fn push_publish(
        &mut self,
        publish: PublishRef<'_>,
        following: impl FnOnce() -> usize,
    ) -> Result<(), Unsent> {
        let size = publish.encoded_len(self.version)?;
        if size > self.limit as usize {
            return Err(Unsent::TooLarge);
        }
        if publish.payload.len() >= SHARED_PAYLOAD {
            encode_head(publish, self.version, &mut self.bytes)?;
            // A copy, since the buffer may have much unused room.
            let head = Bytes::copy_from_slice(&std::mem::take(&mut self.bytes));
            self.earlier.push_back((head, publish.payload.clone()));
            return Ok(());
        }
        if self.bytes.is_empty() {
            // Growing step by step would copy each byte once more. The buffer of a client that is not behind can reach that size too.
            self.bytes.reserve((size * (1 + following())).min(2 * ALLOWANCE));
        }
        encode_head(publish, self.version, &mut self.bytes)?;
        self.bytes.extend_from_slice(publish.payload);
        Ok(())
    }

    /// Returns the bytes that are not written.
    pub(super) fn len(&self) -> usize {
        self.earlier.iter().map(|(head, payload)| head.len() + payload.len()).sum::<usize>() + self.bytes.len()
    }

    /// Returns the bytes that the output occupies besides shared payloads.
    pub(super) fn copied(&self) -> usize {
        self.earlier.iter().map(|(head, _)| head.len()).sum::<usize>() + self.bytes.capacity()
    }

    /// Queues a CONNACK or DISCONNECT, and leaves out its optional hints while it is too large for the client
    /// ([MQTT-3.2.2-20]). Returns the packet if it was queued.
    pub(super) fn push_or_shorten(&mut self, mut packet: Packet) -> Option<Packet> {
        while self.push(&packet).is_err() {
            let is_shorter = match &mut packet {
                // The client has asked for the Response Information, so that goes last.
                Packet::ConnAck(connack) => {
                    let properties = &mut connack.properties;
                    properties.user_properties.pop().is_some() || properties.response_information.take().is_some()
                }
                Packet::Disconnect(disconnect) => disconnect.properties.server_reference.take().is_some(),
                _ => false,
            };
            if !is_shorter {
                return None;
            }
        }
        Some(packet)
    }

    /// Returns whether further packets may be queued.
    pub(super) fn has_room(&self) -> bool {
        self.len() < HIGH_WATER
    }

    /// Returns the time since which the stream accepts no bytes although some are waiting.
    pub(super) fn stalled(&self) -> Option<Instant> {
        self.stalled
    }

    /// Returns the bytes written since the last call.
    pub(super) fn take_sent(&mut self) -> usize {
        std::mem::take(&mut self.taken)
    }

    /// Drops the bytes that are not written.
    pub(super) fn discard(&mut self) {
        (self.earlier, self.bytes) = Default::default();
    }

    /// Returns whether everything is written and flushed.
    pub(super) fn is_idle(&self) -> bool {
        self.len() == 0 && !self.unflushed
    }

    /// Returns the next bytes to write; `None` if there are none.
    fn front(&mut self) -> Option<&mut dyn Buf> {
        self.earlier.pop_front_if(|(_, payload)| payload.is_empty());
        match self.earlier.front_mut() {
            Some((head, payload)) => Some(if head.is_empty() { payload } else { head }),
            None if self.bytes.is_empty() => None,
            None => Some(&mut self.bytes),
        }
    }

    /// Writes as much as the stream accepts. Ready when everything is written and flushed.
    pub(super) fn poll_write<IO: AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while let Some(front) = self.front() {
            match Pin::new(&mut *io).poll_write(cx, front.chunk()) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(taken)) => {
                    front.advance(taken);
                    self.taken += taken;
                    self.stalled = None;
                    self.unflushed = true;
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    self.stalled.get_or_insert_with(Instant::now);
                    return Poll::Pending;
                }
            }
        }
        (self.earlier, self.bytes) = Default::default();
        if self.unflushed {
            match Pin::new(io).poll_flush(cx) {
                Poll::Ready(done) => {
                    done?;
                    self.unflushed = false;
                    self.stalled = None;
                }
                Poll::Pending => {
                    self.stalled.get_or_insert_with(Instant::now);
                    return Poll::Pending;
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Progress of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// This many bytes were read.
    Read(usize),
    /// The peer closed its writing side.
    Ended,
    /// Everything was written.
    Written,
}

impl Progress {
    fn of_read(count: usize) -> Self {
        if count == 0 { Self::Ended } else { Self::Read(count) }
    }
}

/// Waits until everything is written or, if `read` is set, until bytes were read.
pub(super) fn progress<IO: AsyncRead + AsyncWrite + Unpin>(
    io: &mut IO,
    input: &mut Input,
    output: &mut Output,
    read: bool,
) -> impl Future<Output = io::Result<Progress>> + Unpin {
    poll_fn(move |cx| {
        if !output.is_idle()
            && let Poll::Ready(done) = output.poll_write(io, cx)
        {
            return Poll::Ready(done.map(|()| Progress::Written));
        }
        if !read {
            return Poll::Pending;
        }
        let read = input.poll_read(io, cx);
        match read {
            Poll::Ready(Ok(bytes)) => input.extend_run(bytes),
            _ => input.run = 0,
        }
        read.map_ok(Progress::of_read)
    })
}

/// Writes as much as the stream accepts without waiting.
pub(super) async fn offer<IO: AsyncWrite + Unpin>(io: &mut IO, output: &mut Output) -> io::Result<()> {
    if output.is_idle() {
        return Ok(());
    }
    poll_fn(|cx| match output.poll_write(io, cx) {
        Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        _ => Poll::Ready(Ok(())),
    })
    .await
}

/// Reads once without waiting. Returns `None` if nothing has arrived.
pub(super) async fn peek_read<IO: AsyncRead + Unpin>(io: &mut IO, input: &mut Input) -> io::Result<Option<Progress>> {
    let mut peek = |cx: &mut Context<'_>| match input.poll_read(io, cx) {
        Poll::Ready(read) => Some(read.map(Progress::of_read)),
        Poll::Pending => None,
    };
    // Twice, because TLS is pending once after many bytes, to let other tasks run.
    poll_fn(|cx| Poll::Ready(peek(cx).or_else(|| peek(cx)).transpose())).await
}

/// Reads once without waiting, unless bytes are buffered, and returns the number of new bytes; `None` if the stream has ended with
/// nothing left to decode.
pub(super) async fn peek_open<IO: AsyncRead + Unpin>(io: &mut IO, input: &mut Input) -> Option<usize> {
    if !input.bytes.is_empty() {
        return Some(0);
    }
    match peek_read(io, input).await.ok()? {
        Some(Progress::Read(count)) => Some(count),
        Some(Progress::Ended | Progress::Written) => None,
        None => Some(0),
    }
}
