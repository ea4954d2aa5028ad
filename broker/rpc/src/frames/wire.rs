//! The bytes of a frame. A change that an earlier version cannot read needs a new ALPN name in `covey-peer`.
//!
//! ```text
//!  kind: u8 | call: u64 | value: u32 | payload      numbers are big-endian
//!
//!  kind          value                              payload
//!  0 Ping        milliseconds
//!  1 Open        number of the method
//!  2 Data        bytes up to the message's end      those bytes, at most 16 KiB
//!  3 Credit      bytes
//!  4 Finish      0
//!  5 Close       bytes of the payload               gRPC status code: u8 | text
//! ```
//!
//! A ping has the sender's timeout in the field `call`, in milliseconds. Earlier versions write 0 there, and ignore it.

use bytes::{Buf as _, BufMut as _};

use super::Violation;

/// Number of a call on its connection. The client counts them from 1, and uses none twice.
pub(super) type CallId = u64;

pub(super) const HEADER_BYTES: usize = 13;
/// Most bytes of a payload. The frames of other calls pass between those of a larger message.
pub(super) const MAX_PAYLOAD: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frame<'a> {
    /// The sender is alive, and wants a frame at least at this interval. It belongs to no call, and has no answer.
    Ping { millis: u32 },
    /// The client begins a call.
    Open { method: u32 },
    /// A part of a message. `remaining` counts its bytes and those of all later parts.
    Data { remaining: usize, part: &'a [u8] },
    /// The receiver has taken messages that were charged so many bytes.
    Credit { bytes: usize },
    /// The client has no more messages, and still waits for replies.
    Finish,
    /// The call is over in both directions.
    Close { code: u8, text: &'a [u8] },
}

impl<'a> Frame<'a> {
    /// Appends the frame. A long text is cut.
    pub(super) fn encode(self, call: CallId, out: &mut Vec<u8>) {
        let mut header = |kind, value: usize| {
            out.put_u8(kind);
            out.put_u64(call);
            out.put_u32(u32::try_from(value).unwrap_or(u32::MAX));
        };
        match self {
            Self::Ping { millis } => header(0, millis as usize),
            Self::Open { method } => header(1, method as usize),
            Self::Data { remaining, part } => {
                header(2, remaining);
                out.put_slice(part);
            }
            Self::Credit { bytes } => header(3, bytes),
            Self::Finish => header(4, 0),
            Self::Close { code, text } => {
                let text = text.get(..MAX_PAYLOAD - 1).unwrap_or(text);
                header(5, 1 + text.len());
                out.put_u8(code);
                out.put_slice(text);
            }
        }
    }

    /// Takes a frame from the front of `bytes`. Returns `None`, and takes nothing, if it is not complete.
    pub(super) fn decode(bytes: &mut &'a [u8]) -> Result<Option<(CallId, Self)>, Violation> {
        let Some((mut header, rest)) = bytes.split_at_checked(HEADER_BYTES) else { return Ok(None) };
        let (kind, call, value) = (header.get_u8(), header.get_u64(), header.get_u32());
        let length = if matches!(kind, 2 | 5) { MAX_PAYLOAD.min(value as usize) } else { 0 };
        let Some((payload, rest)) = rest.split_at_checked(length) else { return Ok(None) };
        let frame = match (kind, payload) {
            (0, _) => Self::Ping { millis: value },
            (1, _) => Self::Open { method: value },
            (2, part) => Self::Data { remaining: value as usize, part },
            (3, _) => Self::Credit { bytes: value as usize },
            (4, _) => Self::Finish,
            (5, [code, text @ ..]) => Self::Close { code: *code, text },
            _ => return Err(Violation::Malformed { kind }),
        };
        *bytes = rest;
        Ok(Some((call, frame)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_frame_has_its_recorded_bytes_and_is_read_only_when_complete() {
        let samples: [(Frame<'_>, u8, &[u8]); 6] = [
            (Frame::Ping { millis: 1000 }, 0, b"\0\0\x03\xe8"),
            (Frame::Open { method: 4 }, 1, b"\0\0\0\x04"),
            (Frame::Data { remaining: 2, part: b"hi" }, 2, b"\0\0\0\x02hi"),
            (Frame::Credit { bytes: 65536 }, 3, b"\0\x01\0\0"),
            (Frame::Finish, 4, b"\0\0\0\0"),
            (Frame::Close { code: 14, text: b"no" }, 5, b"\0\0\0\x03\x0eno"),
        ];
        for (frame, kind, rest) in samples {
            let mut bytes = Vec::new();
            frame.encode(0x0102, &mut bytes);
            assert_eq!(bytes, [&[kind, 0, 0, 0, 0, 0, 0, 1, 2], rest].concat());
            assert!((0..bytes.len()).all(|end| Frame::decode(&mut &bytes[..end]) == Ok(None)));
            assert_eq!(Frame::decode(&mut &bytes[..]), Ok(Some((0x0102, frame))));
        }
    }
}
