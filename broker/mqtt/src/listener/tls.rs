//! A TLS stream that bounds what a client can send without any plaintext.
//!
//! rustls buffers up to 64 KiB of an unfinished handshake message, also after the handshake, and derives a key for each
//! `KeyUpdate` of 27 bytes. It queues its answer with the next write, even if its buffer is full. The limits of a connection see none of
//! that, since they count plaintext. So the stream fails after too many bytes without plaintext, and after too many records without it.

use std::io::{self, BufRead as _, IoSlice};
use std::num::NonZeroU32;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use covey_contract::rate::{Bucket, Rate};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;

use crate::eviction::Footprint;

/// Bytes of the header of a record. The last two are the length of the rest (RFC 8446, 5.1).
const HEADER: usize = 5;
/// Bytes of the largest record (RFC 5246, 6.2.3). No more are read between two pieces of plaintext.
const MAX_RECORD: usize = HEADER + (1 << 14) + 2048;
/// Most bytes that are read for the handshake. That includes the first record of data, if it follows at once.
const MAX_HANDSHAKE: usize = 2 * MAX_RECORD;
/// Most bytes of one read. rustls keeps those behind a record.
const READ_BYTES: usize = 4 << 10;
/// Bytes after which other tasks get their turn.
const TURN_BYTES: usize = 32 << 10;
/// Rate of records without plaintext after the handshake. Libraries rarely send a `KeyUpdate`.
const EMPTY_RECORDS: Rate = Rate { per_second: NonZeroU32::new(2).unwrap(), burst: Duration::from_secs(16) };

/// The socket below TLS.
#[derive(Debug)]
pub(super) struct Socket<IO> {
    io: IO,
    /// Bytes that were read since the last plaintext. rustls may hold them all, as the beginning of a handshake message.
    since_plaintext: usize,
    /// Bytes that were read since the task has last waited or yielded here.
    in_turn: usize,
    records: Records,
    /// Token bucket for records without plaintext; `None` during the handshake.
    empty_records: Option<Bucket>,
    /// Size of the buffer in which rustls collects records, in bytes. It shrinks only if no record or message is unfinished at the next read.
    collected: usize,
    /// Counts that buffer beyond its least size, and as much plaintext. Records that wait for a full socket do not count: the kernel
    /// then holds several times as much.
    footprint: Arc<Footprint>,
}

/// Finds the ends of records in the bytes of a client.
#[derive(Debug, Default)]
struct Records {
    /// Bytes of the present record that have arrived.
    arrived: usize,
    /// Its length behind the header, once that has arrived.
    length: u16,
    /// Complete records whose plaintext was not read. When rustls asks for more bytes, these had none.
    unread: u32,
}

impl Records {
    fn scan(&mut self, mut bytes: &[u8]) {
        while let [first, rest @ ..] = bytes {
            if self.arrived < HEADER {
                self.length = self.length << 8 | u16::from(*first);
                (self.arrived, bytes) = (self.arrived + 1, rest);
            } else {
                let count = bytes.len().min(HEADER + usize::from(self.length) - self.arrived);
                (self.arrived, bytes) = (self.arrived + count, bytes.split_at(count).1);
            }
            if self.arrived == HEADER + usize::from(self.length) {
                (self.arrived, self.unread) = (0, self.unread + 1);
            }
        }
    }
}

/// A stream whose handshake is complete.
#[derive(Debug)]
pub(super) struct Tls<IO>(TlsStream<Socket<IO>>);

impl<IO> Socket<IO> {
    pub(super) fn new(io: IO, footprint: Arc<Footprint>) -> Self {
        let records = Records::default();
        Self { io, since_plaintext: 0, in_turn: 0, records, empty_records: None, collected: 0, footprint }
    }

    fn set_collected(&mut self, bytes: usize) {
        self.collected = bytes.min(MAX_RECORD).max(self.since_plaintext);
        self.footprint.set_tls_bytes(2 * self.collected.saturating_sub(READ_BYTES));
    }

    /// Counts the records that had no plaintext. Returns whether the client has kept to the limits of those and of their bytes.
    fn is_within_limits(&mut self) -> bool {
        let count = self.records.unread;
        let takes = |bucket: &mut Bucket| bucket.try_take(count, Instant::now());
        let allowed = if self.empty_records.is_some() { MAX_RECORD } else { MAX_HANDSHAKE };
        if self.since_plaintext >= allowed || (count > 0 && !self.empty_records.as_mut().is_none_or(takes)) {
            return false;
        }
        self.records.unread = 0;
        true
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Tls<IO> {
    pub(super) fn new(mut accepted: TlsStream<Socket<IO>>) -> Self {
        let socket = accepted.get_mut().0;
        (socket.since_plaintext, socket.records.unread) = (0, 0);
        socket.empty_records = Some(Bucket::full(EMPTY_RECORDS, Instant::now()));
        Self(accepted)
    }

    /// Ready when the socket has taken all records. Otherwise each attempt to write could add the answer to a `KeyUpdate`.
    fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.get_ref().1.wants_write() { Pin::new(&mut self.0).poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Socket<IO> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.is_within_limits() {
            let reason = "the client sent too many bytes or records of tls without data";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, reason)));
        }
        let (in_turn, unfinished) = (std::mem::take(&mut self.in_turn), self.records.arrived);
        if unfinished == 0 {
            self.set_collected(0);
        }
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(buf.remaining().min(READ_BYTES)));
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        self.records.scan(part.filled());
        buf.advance(read);
        self.since_plaintext += read;
        self.in_turn = in_turn + read;
        let collected = self.collected.max(unfinished + read);
        self.set_collected(collected);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for Tls<IO> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let socket = self.0.get_mut().0;
        if socket.in_turn >= TURN_BYTES {
            socket.in_turn = 0;
            // Its first poll is pending, and wakes the task after the runtime has looked at the other sockets.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        // Not the `poll_read` of the stream, which goes on to read further records from the socket.
        if ready!(Pin::new(&mut self.0).poll_fill_buf(cx))?.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let (socket, session) = self.0.get_mut();
        socket.since_plaintext = 0;
        let mut reader = session.reader();
        // Each chunk is the plaintext of one record. The next call reports an error or the end of the stream.
        while buf.remaining() > 0
            && let Ok(chunk @ [_, ..]) = reader.fill_buf()
        {
            let (read, rest) = chunk.split_at(chunk.len().min(buf.remaining()));
            buf.put_slice(read);
            socket.records.unread = socket.records.unread.saturating_sub(rest.is_empty().into());
            let count = read.len();
            reader.consume(count);
        }
        Poll::Ready(Ok(()))
    }
}

/// Implements [`AsyncWrite`] by a field. A write first waits for `$writable`, if that method is named.
macro_rules! write_to {
    ($wrapper:ident, $field:tt $(, $writable:ident)?) => {
        impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for $wrapper<IO> {
            fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
                $(ready!(self.$writable(cx))?;)?
                Pin::new(&mut self.$field).poll_write(cx, buf)
            }

            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                $(ready!(self.$writable(cx))?;)?
                Pin::new(&mut self.$field).poll_write_vectored(cx, bufs)
            }

            fn is_write_vectored(&self) -> bool {
                self.$field.is_write_vectored()
            }

            fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                Pin::new(&mut self.$field).poll_flush(cx)
            }

            fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                Pin::new(&mut self.$field).poll_shutdown(cx)
            }
        }
    };
}

write_to!(Socket, io);
write_to!(Tls, 0, poll_writable);

#[cfg(test)]
mod tests {
    use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
    use futures::FutureExt as _;
    use rustls::{ClientConfig, ConnectionTrafficSecrets};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::task::unconstrained;
    use tokio_rustls::{TlsAcceptor, TlsConnector, client};

    use super::*;
    use crate::eviction::Eviction;
    use crate::listener::certificate::tests::trusted;

    async fn connected() -> (client::TlsStream<DuplexStream>, Tls<DuplexStream>) {
        let ((certificate, client), (near, far)) = (trusted(), duplex(1 << 20));
        let mut client = ClientConfig::clone(&client);
        client.enable_secret_extraction = true;
        let acceptor = TlsAcceptor::from(Arc::clone(&certificate.material(None).unwrap().config));
        let dialling = TlsConnector::from(Arc::new(client)).connect("broker".try_into().unwrap(), near);
        let (client, server) =
            tokio::join!(dialling, acceptor.accept(Socket::new(far, Eviction::default().register(None))));
        (client.unwrap(), Tls::new(server.unwrap()))
    }

    #[tokio::test]
    async fn full_records_pass_and_other_tasks_run_between_them() {
        let (mut client, mut server) = connected().await;
        client.write_all(&vec![7; 200_000]).await.unwrap();
        client.flush().await.unwrap();
        let mut all = vec![0; 200_000];
        let mut reading = pin!(server.read_exact(&mut all));
        assert!(reading.as_mut().now_or_never().is_none(), "it has read everything in one turn");
        assert_eq!(reading.await.unwrap(), 200_000);
    }

    #[tokio::test]
    async fn the_buffer_of_a_large_record_is_charged_until_no_record_is_unfinished() {
        let (mut client, mut server) = connected().await;
        let footprint = Arc::clone(&server.0.get_ref().0.footprint);
        let is_waiting = |server: &mut Tls<_>| pin!(server.read_u8()).now_or_never().is_none();
        for (size, rest) in [(16_000, &[][..]), (1000, &[]), (16_000, &[23])] {
            client.write_all(&vec![7; size]).await.unwrap();
            client.flush().await.unwrap();
            client.get_mut().0.write_all(rest).await.unwrap();
            server.read_u8().await.unwrap();
            assert_eq!(footprint.tls_bytes() > size, size > READ_BYTES, "{} for {size}", footprint.tls_bytes());
            server.read_exact(&mut vec![0; size - 1]).await.unwrap();
            // The first poll may only yield.
            assert!(is_waiting(&mut server) && is_waiting(&mut server));
            assert_eq!(footprint.tls_bytes() > 0, !rest.is_empty());
        }
    }

    #[tokio::test]
    async fn key_updates_of_a_client_that_does_not_read_pile_up_no_answers() {
        let (mut client, mut server) = connected().await;
        let bytes = vec![0; 64 << 10];
        while pin!(unconstrained(server.write(&bytes))).now_or_never().is_some() {}
        let waiting = |server: &mut Tls<_>| server.0.get_mut().1.process_new_packets().unwrap().tls_bytes_to_write();
        let before = waiting(&mut server);
        for _ in 0..30 {
            client.get_mut().1.refresh_traffic_keys().unwrap();
            client.write_u8(1).await.unwrap();
            client.flush().await.unwrap();
            assert_eq!(server.read_u8().await.unwrap(), 1);
            assert!(server.write(b"x").now_or_never().is_none());
            assert!(server.write_vectored(&[IoSlice::new(b"x")]).now_or_never().is_none());
        }
        assert_eq!(waiting(&mut server), before);
        let mut all = vec![];
        let writing = async { server.write_u8(7).await.and(server.shutdown().await) };
        tokio::try_join!(writing, client.read_to_end(&mut all)).unwrap();
        assert_eq!(all.last(), Some(&7));
    }

    /// Sends `count` key updates, each with a byte of data behind it, and reads those bytes.
    async fn update_keys(
        client: &mut client::TlsStream<DuplexStream>,
        server: &mut Tls<DuplexStream>,
        count: usize,
    ) -> io::Result<()> {
        for _ in 0..count {
            client.get_mut().1.refresh_traffic_keys().unwrap();
            client.write_u8(1).await?;
            client.flush().await?;
            server.read_u8().await?;
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn key_updates_between_bytes_of_data_fail_the_stream_above_their_rate() {
        let (mut client, mut server) = connected().await;
        for _ in 0..3 {
            update_keys(&mut client, &mut server, 30).await.unwrap();
            tokio::time::sleep(EMPTY_RECORDS.burst).await;
        }
        let error = update_keys(&mut client, &mut server, 40).await.unwrap_err();
        assert!(error.to_string().contains("without data"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn records_with_data_never_count_however_they_are_cut_and_read() {
        let (mut client, mut server) = connected().await;
        for (record, read) in [(1, 1), (1, 5000), (3, 2), (300, 7), (5000, 5000), (20_000, 999)] {
            for _ in 0..40 {
                client.write_all(&vec![7; record]).await.unwrap();
                client.flush().await.unwrap();
            }
            for part in vec![0; 40 * record].chunks_mut(read) {
                server.read_exact(part).await.unwrap();
                assert!(part.iter().all(|byte| *byte == 7));
            }
        }
        update_keys(&mut client, &mut server, 32).await.unwrap();
        assert!(server.read_u8().now_or_never().is_none(), "the bucket had all its tokens");
    }

    /// Sends the beginning of a handshake message in complete records, and returns the socket.
    async fn begin_a_key_update(client: client::TlsStream<DuplexStream>, records: u64) -> DuplexStream {
        let (mut socket, session) = client.into_inner();
        let (first, ConnectionTrafficSecrets::Aes256Gcm { key, iv }) = session.dangerous_extract_secrets().unwrap().tx
        else {
            panic!("another cipher");
        };
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).unwrap());
        // Records of TLS 1.3 with 8,000 bytes each of a KeyUpdate that announces 65,535 (RFC 8446, 5.2).
        for sequence in first..first + records {
            let mut record = [&[24, 0, 0xff, 0xff][..], &[0; 7996], &[22]].concat();
            let header = [[23, 3, 3].as_slice(), &8017_u16.to_be_bytes()].concat();
            let nonce = rustls::crypto::cipher::Nonce::new(&iv, sequence).0;
            key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(&header), &mut record).unwrap();
            socket.write_all(&[header, record].concat()).await.unwrap();
        }
        socket
    }

    #[tokio::test]
    async fn the_complete_records_of_an_unfinished_handshake_message_are_charged() {
        let (client, mut server) = connected().await;
        let _socket = begin_a_key_update(client, 2).await;
        assert!(server.read_u8().now_or_never().is_none());
        let charged = server.0.get_ref().0.footprint.tls_bytes();
        assert!(charged >= 16_000, "{charged} bytes");
    }

    #[tokio::test]
    async fn a_handshake_message_without_end_fails_the_stream_after_the_size_of_a_record() {
        let (client, mut server) = connected().await;
        let _socket = begin_a_key_update(client, 4).await;
        let error = server.read_u8().now_or_never().expect("the stream waits for the rest").unwrap_err();
        assert!(error.to_string().contains("without data"), "{error}");
    }
}
