//! MQTT over WebSocket (MQTT 5, 6; RFC 6455): a stream of bytes in binary frames.
//!
//! `tokio-tungstenite` makes the handshake. The frames are handled here, because a broker needs no messages: bytes are
//! unmasked as they arrive, and an idle connection holds no buffer. Frames and packets may begin and end anywhere
//! ([MQTT-6.0.0-2]).

mod head;

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use covey_contract::config::WebSocket as Settings;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::Instant;
use tokio_tungstenite::tungstenite;
use tungstenite::handshake::server::{ErrorResponse, Request, Response};
use tungstenite::http::header::{HeaderValue, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use tungstenite::http::{Response as HttpResponse, StatusCode};
use tungstenite::protocol::WebSocketConfig;

/// Most bytes of one read.
const READ: usize = 8 * 1024;
/// Longest payload of a control frame in bytes (RFC 6455, 5.5).
const CONTROL_MAX: usize = 125;
/// Longest header of a frame from a client in bytes.
const HEADER_MAX: usize = 14;
/// Most frames without data in [`EMPTY_PERIOD`]. The limits of a connection do not see them, and each can cost system calls.
const EMPTY_MAX: u16 = 1000;
const EMPTY_PERIOD: Duration = Duration::from_secs(10);
/// A ping counts as a further such frame for each this many bytes. Its pong repeats them, and stays in the kernel for minutes if a
/// stranger closes without reading.
const PING_BYTES: u64 = 4;
/// The subprotocol ([MQTT-6.0.0-3]), and that of MQTT 3.1, which libraries still ask for.
const PROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];
/// The answer to a request that asks for no WebSocket of this version (RFC 6455, 4.2.1 and 4.4).
const NO_UPGRADE: &[u8] = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nSec-WebSocket-Version: 13\r\n\r\n\
    this is not a request for a WebSocket; a proxy must pass on the headers Upgrade and Connection\n";

/// First byte of a header: the last frame of a message.
const FINAL: u8 = 0x80;
/// Second byte of a header: the payload is masked.
const MASKED: u8 = 0x80;
const CONTINUATION: u8 = 0x0;
const TEXT: u8 = 0x1;
const BINARY: u8 = 0x2;
const CLOSE: u8 = 0x8;
const PING: u8 = 0x9;
const PONG: u8 = 0xA;

/// Status codes of a close frame (RFC 6455, 7.4.1).
const NORMAL: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const UNSUPPORTED_DATA: u16 = 1003;
const POLICY_VIOLATION: u16 = 1008;

/// Answers the HTTP request of a client and returns the stream of its MQTT packets.
///
/// # Errors
/// Fails if the request is too long, asks for no WebSocket, is for another path or origin, or does not offer the subprotocol `mqtt`.
#[expect(clippy::result_large_err, reason = "the type of the library")]
pub(super) async fn accept<IO>(mut io: IO, settings: &Settings) -> Result<WebSocket<IO>, tungstenite::Error>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let check = |request: &Request, response: Response| admit(settings, request, response);
    // The frames are not read by the library: its buffers can be small.
    let config = WebSocketConfig::default().read_buffer_size(1).write_buffer_size(0);
    let request = head::read(&mut io).await?;
    let stream = tokio::io::join(request.as_slice(), &mut io);
    let accepted = tokio_tungstenite::accept_hdr_async_with_config(stream, check, Some(config)).await.map(drop);
    // The library has sent no answer then.
    if let Err(tungstenite::Error::Protocol(_)) = accepted {
        io.write_all(NO_UPGRADE).await.and(io.flush().await).ok();
    }
    accepted.map(|()| WebSocket::new(io))
}

/// Chooses the subprotocol, or says why the request is refused.
#[expect(clippy::result_large_err, reason = "the type of the library")]
fn admit(settings: &Settings, request: &Request, mut response: Response) -> Result<Response, ErrorResponse> {
    let refuse = |status: StatusCode, why: &str| {
        let mut refused = HttpResponse::new(Some(format!("{why}\n")));
        *refused.status_mut() = status;
        Err(refused)
    };
    if request.uri().path() != settings.path {
        return refuse(StatusCode::NOT_FOUND, "there is no WebSocket on this path");
    }
    let origin = request.headers().get(ORIGIN).and_then(|origin| origin.to_str().ok());
    if !settings.origins.is_empty() && !origin.is_some_and(|origin| settings.origins.iter().any(|one| one == origin)) {
        return refuse(StatusCode::FORBIDDEN, "pages of this origin may not connect");
    }
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL);
    let offered = offered.iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    let offered: Vec<&str> = offered.map(str::trim).collect();
    let Some(chosen) = PROTOCOLS.into_iter().find(|protocol| offered.contains(protocol)) else {
        return refuse(StatusCode::BAD_REQUEST, "the request must offer the subprotocol mqtt");
    };
    response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(chosen));
    Ok(response)
}

/// The stream of bytes in the binary frames of a connection.
#[derive(Debug)]
pub(super) struct WebSocket<IO> {
    io: IO,
    incoming: Incoming,
    outgoing: Outgoing,
}

impl<IO> WebSocket<IO> {
    fn new(io: IO) -> Self {
        Self { io, incoming: Incoming::default(), outgoing: Outgoing::default() }
    }
}

/// State of the frame that is being read.
#[derive(Debug, Default)]
struct Incoming {
    /// The header of the next frame as far as it has arrived.
    header: [u8; HEADER_MAX],
    /// Number of bytes in `header`.
    known: usize,
    /// Bytes of the payload that have not arrived.
    left: u64,
    /// The mask, beginning with the byte for the next byte of the payload.
    mask: [u8; 4],
    /// Opcode and payload of a control frame that has not arrived completely.
    control: Option<(u8, Vec<u8>)>,
    /// Whether the next data frame continues a message.
    continues: bool,
    /// True if the last data frame had a payload.
    had_data: bool,
    /// Start of the present [`EMPTY_PERIOD`], and the frames without data since then.
    empty: Option<(Instant, u16)>,
    /// The client has sent a close frame, or a bad one.
    is_closed: bool,
    /// The error for the read that follows the last payload.
    bad: Option<Bad>,
}

/// What has to be written besides payload.
#[derive(Debug, Default)]
struct Outgoing {
    /// Frames that answer the client, written between two data frames.
    answers: Vec<u8>,
    /// Control frames and a header that are being written.
    head: Vec<u8>,
    /// Bytes of the payload that the last header has announced and that are not written. The caller writes the same bytes
    /// again that were not taken.
    left: usize,
    /// Whether a close frame was queued.
    is_closed: bool,
    /// Status code of the close frame that ends the connection; [`NORMAL`] if nothing was wrong.
    status: Option<u16>,
}

/// A frame that ends the connection.
#[derive(Debug, thiserror::Error)]
enum Bad {
    #[error("websocket frame of text [MQTT-6.0.0-1]")]
    Text,
    #[error("websocket frame violates RFC 6455: {0}")]
    Protocol(&'static str),
    #[error("too many websocket frames without data")]
    Flood,
}

impl Bad {
    fn status(&self) -> u16 {
        match self {
            Self::Text => UNSUPPORTED_DATA,
            Self::Protocol(_) => PROTOCOL_ERROR,
            Self::Flood => POLICY_VIOLATION,
        }
    }
}

impl Incoming {
    /// Unmasks what has arrived. Payload of data frames goes to `out`, which has as much room as there are bytes.
    fn take(&mut self, mut bytes: &mut [u8], out: &mut ReadBuf<'_>, outgoing: &mut Outgoing) -> Result<(), Bad> {
        while !bytes.is_empty() && !self.is_closed {
            if self.left == 0 {
                let (header, rest) = bytes.split_at_mut(1);
                bytes = rest;
                self.on_header_byte(header.first().copied().unwrap_or_default())?;
            } else {
                let count = usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len());
                let (payload, rest) = bytes.split_at_mut(count);
                bytes = rest;
                self.left -= count as u64;
                self.unmask(payload);
                match &mut self.control {
                    Some((_, control)) => control.extend(&*payload),
                    None => out.put_slice(payload),
                }
            }
            if self.left == 0
                && let Some((opcode, payload)) = self.control.take()
            {
                self.on_control(opcode, &payload, outgoing);
            }
        }
        Ok(())
    }

    /// Unmasks the next bytes of a payload (RFC 6455, 5.3).
    fn unmask(&mut self, payload: &mut [u8]) {
        // The compiler vectorises a loop over whole words.
        let ((words, rest), mask) = (payload.as_chunks_mut(), u32::from_ne_bytes(self.mask));
        for word in words {
            *word = (u32::from_ne_bytes(*word) ^ mask).to_ne_bytes();
        }
        for (byte, mask) in rest.iter_mut().zip(self.mask) {
            *byte ^= mask;
        }
        // The next bytes begin with another byte of the mask.
        self.mask.rotate_left(rest.len());
    }

    /// Takes a byte of a header. The frame begins with the last one.
    fn on_header_byte(&mut self, byte: u8) -> Result<(), Bad> {
        if let Some(place) = self.header.get_mut(self.known) {
            *place = byte;
        }
        self.known += 1;
        let [first, second, rest @ ..] = self.header;
        let long = match second & !MASKED {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        if self.known < 2 + long + self.mask.len() {
            return Ok(());
        }
        self.known = 0;
        let (length, mask) = rest.split_at(long);
        let length = match long {
            0 => u64::from(second & !MASKED),
            _ => length.iter().fold(0, |length, byte| length << 8 | u64::from(*byte)),
        };
        self.mask = mask.first_chunk().copied().unwrap_or_default();
        if second & MASKED == 0 {
            return Err(Bad::Protocol("a client must mask its frames"));
        }
        self.begin(first, length)
    }

    /// Begins a frame, given the first byte of its header.
    fn begin(&mut self, first: u8, length: u64) -> Result<(), Bad> {
        let is_final = first & FINAL != 0;
        match first & !FINAL {
            opcode @ (CLOSE | PING | PONG) => {
                if !is_final || length > CONTROL_MAX as u64 {
                    return Err(Bad::Protocol("a control frame is short and not fragmented"));
                }
                self.control = Some((opcode, vec![]));
            }
            BINARY if !self.continues => self.continues = !is_final,
            CONTINUATION if self.continues => self.continues = !is_final,
            BINARY | CONTINUATION => return Err(Bad::Protocol("a fragment is out of order")),
            TEXT => return Err(Bad::Text),
            _ => return Err(Bad::Protocol("unknown opcode or extension")),
        }
        self.left = length;
        if self.control.is_some() {
            let further = if first & !FINAL == PING { length / PING_BYTES } else { 0 };
            return self.count_empty(1 + further);
        }
        let had_data = std::mem::replace(&mut self.had_data, length > 0);
        // Some libraries end each message with an empty fragment.
        if length > 0 || had_data { Ok(()) } else { self.count_empty(1) }
    }

    fn count_empty(&mut self, frames: u64) -> Result<(), Bad> {
        self.empty.take_if(|(since, _)| since.elapsed() >= EMPTY_PERIOD);
        let (_, count) = self.empty.get_or_insert_with(|| (Instant::now(), 0));
        *count = count.saturating_add(frames.try_into().unwrap_or(u16::MAX));
        if *count > EMPTY_MAX { Err(Bad::Flood) } else { Ok(()) }
    }

    fn on_control(&mut self, opcode: u8, payload: &[u8], outgoing: &mut Outgoing) {
        match opcode {
            // Only the newest ping has to be answered (RFC 6455, 5.5.3), so that pings fill no memory.
            PING if !outgoing.is_closed => {
                outgoing.answers.clear();
                push_frame(&mut outgoing.answers, PONG, payload.len());
                outgoing.answers.extend(payload);
            }
            // The shutdown sends the answer. An earlier write could fail before the packets in front of this frame are handled.
            CLOSE => self.is_closed = true,
            _ => {}
        }
    }
}

/// Appends the header of a frame that is not fragmented.
fn push_frame(frame: &mut Vec<u8>, opcode: u8, length: usize) {
    frame.push(FINAL | opcode);
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(length @ ..126), _) => frame.push(length),
        (_, Ok(length)) => {
            frame.push(126);
            frame.extend(length.to_be_bytes());
        }
        _ => {
            frame.push(127);
            frame.extend((length as u64).to_be_bytes());
        }
    }
}

impl Outgoing {
    /// Queues the close frame, once.
    fn close(&mut self) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.answers.clear();
            push_frame(&mut self.answers, CLOSE, size_of::<u16>());
            self.answers.extend(self.status.unwrap_or(NORMAL).to_be_bytes());
        }
    }

    /// Flushes the stream and writes the answers, unless a data frame is being written. Ready when nothing of them is left.
    fn poll_flush<IO: AsyncWrite + Unpin>(&mut self, io: &mut IO, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            // Before each write too: rustls queues its answer to a key update with every write, even if its buffer is full.
            ready!(Pin::new(&mut *io).poll_flush(cx))?;
            if self.left > 0 {
                return Poll::Ready(Ok(()));
            }
            // Not earlier: a newer pong replaces one in `answers`, but would be added to `head`.
            if self.head.is_empty() {
                self.head = std::mem::take(&mut self.answers);
            }
            if self.head.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let written = ready!(Pin::new(&mut *io).poll_write(cx, &self.head))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.head.drain(..written);
        }
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocket<IO> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { io, incoming, outgoing } = self.get_mut();
        // Frames cannot be found behind a bad one. After its shutdown the caller only discards what arrives, which prevents a reset.
        if outgoing.is_closed && outgoing.status.is_some() {
            return Pin::new(io).poll_read(cx, out);
        }
        let before = out.filled().len();
        let mut without_data = 0;
        while out.filled().len() == before && !incoming.is_closed {
            // The limits of a connection do not see frames without data.
            if without_data >= READ {
                // Its first poll is pending, and wakes the task after the runtime has looked at the other sockets.
                ready!(pin!(tokio::task::yield_now()).poll(cx));
            }
            // The same task writes, so that it is woken when the rest of an answer can be written. An error does not
            // end the reading: a client that is gone may have sent DISCONNECT behind its ping.
            drop(outgoing.poll_flush(io, cx));
            let mut space = [MaybeUninit::uninit(); READ];
            let room = out.remaining().min(READ);
            let mut read = ReadBuf::uninit(space.get_mut(..room).unwrap_or_default());
            ready!(Pin::new(&mut *io).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                break;
            }
            without_data += read.filled().len();
            if let Err(bad) = incoming.take(read.filled_mut(), out, outgoing) {
                incoming.is_closed = true;
                outgoing.status = Some(bad.status());
                incoming.bad = Some(bad);
            }
        }
        let bad = incoming.bad.take_if(|_| out.filled().len() == before);
        Poll::Ready(bad.map_or(Ok(()), |bad| Err(io::Error::new(io::ErrorKind::InvalidData, bad))))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for WebSocket<IO> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { io, outgoing, .. } = self.get_mut();
        if outgoing.left == 0 {
            if bytes.is_empty() {
                return Poll::Ready(Ok(0));
            }
            if outgoing.is_closed {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            outgoing.head.append(&mut outgoing.answers);
            push_frame(&mut outgoing.head, BINARY, bytes.len());
            outgoing.left = bytes.len();
        }
        let payload = bytes.get(..outgoing.left.min(bytes.len())).unwrap_or_default();
        loop {
            let parts = [IoSlice::new(&outgoing.head), IoSlice::new(payload)];
            let written = ready!(Pin::new(&mut *io).poll_write_vectored(cx, &parts))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_head = written.min(outgoing.head.len());
            outgoing.head.drain(..of_head);
            if written > of_head {
                outgoing.head = Vec::new();
                outgoing.left -= written - of_head;
                return Poll::Ready(Ok(written - of_head));
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, outgoing, .. } = self.get_mut();
        outgoing.poll_flush(io, cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, outgoing, .. } = self.get_mut();
        outgoing.close();
        ready!(outgoing.poll_flush(io, cx))?;
        Pin::new(io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
