//! How a row of a group is stored in its tables.
//!
//! ```text
//! key of up to 65,534 bytes   1, key              ->  value
//! longer key                  2, SHA-256 of key   ->  length of the key (u32), key, value
//! ```
//!
//! The tree panics at a key above 65,535 bytes. A topic alone may have that many, and a row with it is committed before it is stored.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use sha2::{Digest as _, Sha256};

use crate::rows::Key;
use crate::types::StoreError;

/// First byte of the stored key of a row with a short key.
const SHORT: u8 = 1;
/// The same for a row with a long key.
const LONG: u8 = 2;

fn is_long(key: &[u8]) -> bool {
    key.len() >= usize::from(u16::MAX)
}

/// Returns the key under which a row is stored.
pub(super) fn key(key: &[u8]) -> Key {
    let digest = is_long(key).then(|| Sha256::digest(key));
    let (first, rest) = digest.as_deref().map_or((SHORT, key), |digest| (LONG, digest));
    let mut stored = Key::with_capacity(1 + rest.len());
    stored.push(first);
    stored.extend_from_slice(rest);
    stored
}

/// Returns the value that is stored for a row.
pub(super) fn value(key: &[u8], value: Bytes) -> Bytes {
    if !is_long(key) {
        return value;
    }
    let mut stored = BytesMut::with_capacity(4 + key.len() + value.len());
    stored.put_u32(u32::try_from(key.len()).unwrap_or(u32::MAX));
    stored.put_slice(key);
    stored.put_slice(&value);
    stored.freeze()
}

/// Returns key and value of a stored row.
///
/// # Errors
/// Returns [`StoreError::Decode`] if [`key`] and [`value`] did not make it.
pub(super) fn decode(mut key: Bytes, mut value: Bytes) -> Result<(Bytes, Bytes), StoreError> {
    let row = match key.try_get_u8() {
        Ok(SHORT) => Some((key, value)),
        Ok(LONG) => {
            let length = value.try_get_u32().ok().map(|length| length as usize);
            length.filter(|length| *length <= value.len()).map(|length| (value.split_to(length), value))
        }
        _ => None,
    };
    row.ok_or_else(|| StoreError::Decode("a stored row has an unknown layout".into()))
}
