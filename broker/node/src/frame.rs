//! Encoding of the frames between nodes: postcard in protobuf messages. Each protocol has its frames in its own module
//! `wire`.

use std::any::type_name;

use covey_contract::log_limited;
use covey_contract::proto::Frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use tonic::{Code, Status};

/// Encodes a value into a frame.
pub(crate) fn encode<T: Serialize>(value: &T) -> Frame {
    Frame { data: covey_core::encode(value).into() }
}

/// Decodes a frame.
///
/// # Errors
/// Logs a frame that cannot be decoded, and returns `INVALID_ARGUMENT`; it ends the stream.
pub(crate) fn decode<T: DeserializeOwned>(frame: &Frame) -> Result<T, Status> {
    postcard::from_bytes(&frame.data).map_err(|error| {
        let (kind, bytes) = (type_name::<T>(), frame.data.len());
        log_limited!(WARN, kind, bytes, %error, "failed to read a frame of another broker; check that all run the same version");
        Status::invalid_argument("unreadable frame")
    })
}

/// Decodes an item of a stream.
///
/// # Errors
/// Returns the error of [`decode`], or that of the stream. A frame above the size limit is logged, since the next stream may have it again.
pub(crate) fn receive<T: DeserializeOwned>(item: Result<Frame, Status>) -> Result<T, Status> {
    if let Some(status) = item.as_ref().err().filter(|status| status.code() == Code::OutOfRange) {
        log_limited!(
            WARN,
            kind = type_name::<T>(),
            error = status.message(),
            "a frame between brokers is too large; please report this"
        );
    }
    decode(&item?)
}

/// Reads the last field of a frame, which is left out if it has its default. Earlier versions never write it, and ignore its bytes.
#[expect(clippy::unnecessary_wraps, reason = "serde prescribes the signature")]
pub(crate) fn trailing<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    // serde does not tell the end of the input from other errors.
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::ToShard;

    #[test]
    fn an_unreadable_or_oversized_frame_is_logged_and_a_broken_connection_is_not() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        let _default = tracing::subscriber::set_default(subscriber);
        for item in [Ok(encode(&100_u8)), Err(Status::unavailable("reset")), Err(Status::out_of_range("21 MiB"))] {
            assert!(receive::<ToShard>(item).is_err());
        }
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(
            ["ToShard\" bytes=1", "reset", "21 MiB"].map(|part| text.contains(part)),
            [true, false, true],
            "{text}"
        );
    }
}
