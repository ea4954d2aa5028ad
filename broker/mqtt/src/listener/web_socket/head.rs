//! Reads the request that opens a WebSocket, within a bound: its client is not authenticated yet.
//!
//! The library gets the request whole, because it refuses one that arrives in more than 64 small pieces.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Most bytes of a request, with the cookies of a browser.
const REQUEST_MAX: usize = 16 * 1024;

/// Returns the request up to its empty line, or less if the stream has no request.
///
/// # Errors
/// Fails if the stream fails or ends, or the request is too long.
pub(super) async fn read<IO: AsyncRead + Unpin>(io: &mut IO) -> io::Result<Vec<u8>> {
    let (mut request, mut io) = (Vec::with_capacity(1024), io.take(REQUEST_MAX as u64));
    while request.len() < REQUEST_MAX {
        let searched = request.len().saturating_sub(2);
        if io.read_buf(&mut request).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let is_request = request.iter().zip(b"GET ").all(|(byte, wanted)| byte == wanted);
        let mut new = request.get(searched..).unwrap_or_default().windows(3);
        if !is_request || new.any(|end| matches!(end, b"\n\r\n" | [_, b'\n', b'\n'])) {
            return Ok(request);
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "the request is too long"))
}
