//! The protocol of a connection. Its ends agree on it in the TLS handshake (ALPN, RFC 7301).

use rustls::CommonState;

/// ALPN names. A version without frames, and the operator, offer only the second one.
const FRAMES: &[u8] = b"covey/1";
const HTTP_2: &[u8] = b"h2";

/// HTTP/2 receive windows of a stream and of a connection, in bytes.
pub(super) const STREAM_WINDOW: u32 = 4 << 20;
pub(super) const CONNECTION_WINDOW: u32 = 32 << 20;

/// How calls travel on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// The length-delimited frames of `covey-rpc`.
    Frames,
    /// gRPC over HTTP/2.
    Grpc,
}

impl Protocol {
    /// Returns the ALPN names, the preferred one first.
    pub(super) fn offered() -> Vec<Vec<u8>> {
        vec![FRAMES.to_vec(), HTTP_2.to_vec()]
    }

    /// Returns the result of a handshake.
    pub(super) fn agreed(tls: &CommonState) -> Self {
        if tls.alpn_protocol() == Some(FRAMES) { Self::Frames } else { Self::Grpc }
    }
}
