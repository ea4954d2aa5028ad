//! A snapshot on its way to another node: the rows of a checkpoint as a sequence of frames.
//!
//! ```text
//!  frame   = length u32, crc32c u32, payload
//!  payload = 0 head | 1 rows: (key length u32, value length u32, key, value)* | 2 end: number of rows
//! ```
//!
//! There is no file. The sender reads its state store, and the receiver fills a new generation of its own.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use covey_types::{GroupId, Knob};
use serde::{Deserialize, Serialize};

use super::raft::{SnapshotMeta, decode, encode};
use super::state_store::{Applied, GroupStore, Row, Tables, View};
use super::types::StoreError;

const FORMAT: u32 = 1;
const HEAD: u8 = 0;
const ROWS: u8 = 1;
const END: u8 = 2;
/// Bytes from which a frame of rows is complete.
const FRAME_BYTES: Knob = Knob::new(256 << 10, 4 << 10);
/// Bytes of frames that a receiver holds before it writes their rows.
const WRITE_BYTES: Knob = Knob::new(4 << 20, 4 << 10);

/// Payload of the first frame.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) format: u32,
    pub(super) group: GroupId,
    pub(super) meta: SnapshotMeta,
}

/// Returns the position of a checkpoint in openraft's form.
pub(super) fn meta_of(view: &View) -> SnapshotMeta {
    SnapshotMeta { last_log_id: view.applied.last, last_membership: view.applied.membership.clone() }
}

/// The frames of a snapshot. Each one is read from the disk.
pub(super) struct Frames {
    group: GroupId,
    view: View,
    /// Kind of the next frame; `None` after the last.
    next: Option<u8>,
    /// Number of rows so far.
    count: u64,
}

impl Frames {
    pub(super) fn new(group: GroupId, view: View) -> Self {
        Self { group, view, next: Some(HEAD), count: 0 }
    }

    fn frame(&mut self, kind: u8) -> Result<Bytes, StoreError> {
        if kind == HEAD {
            self.next = Some(ROWS);
            return Ok(seal(HEAD, &encode(&Head { format: FORMAT, group: self.group, meta: meta_of(&self.view) })?));
        }
        let mut rows = Vec::new();
        while rows.len() < FRAME_BYTES.get()
            && let Some((key, value)) = self.view.next().transpose()?
        {
            rows.put_u32(length(&key));
            rows.put_u32(length(&value));
            rows.put_slice(&key);
            rows.put_slice(&value);
            self.count += 1;
        }
        if rows.is_empty() {
            return Ok(seal(END, &encode(&self.count)?));
        }
        self.next = Some(ROWS);
        Ok(seal(ROWS, &rows))
    }
}

impl Iterator for Frames {
    type Item = Result<Bytes, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let kind = self.next.take()?;
        Some(self.frame(kind))
    }
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

fn seal(kind: u8, body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(9 + body.len());
    frame.put_u32(length(body).saturating_add(1));
    frame.put_u32(crc32c::crc32c_append(crc32c::crc32c(&[kind]), body));
    frame.put_u8(kind);
    frame.put_slice(body);
    frame.freeze()
}

/// Returns kind and body of a frame; `None` if its length or checksum does not match.
fn unseal(mut frame: Bytes) -> Option<(u8, Bytes)> {
    let (expected, checksum) = (frame.try_get_u32().ok()?, frame.try_get_u32().ok()?);
    let is_whole = expected == length(&frame) && checksum == crc32c::crc32c(&frame);
    let kind = frame.try_get_u8().ok()?;
    is_whole.then_some((kind, frame))
}

/// Splits the first row off; `None` if it is truncated.
fn take_row(rows: &mut Bytes) -> Option<Row> {
    let key_len = usize::try_from(rows.try_get_u32().ok()?).ok()?;
    let value_len = usize::try_from(rows.try_get_u32().ok()?).ok()?;
    (rows.len() >= key_len.checked_add(value_len)?).then(|| (rows.split_to(key_len), rows.split_to(value_len)))
}

/// Writes the frames of a snapshot into a new generation, which is removed if it is not installed. All methods block.
pub(super) struct Receiver {
    group: GroupId,
    tables: Tables,
    /// Position from the head frame; `None` before it.
    applied: Option<Applied>,
    /// Rows that are not written yet, and the bytes of their frames.
    rows: Vec<Row>,
    bytes: usize,
    /// Number of rows so far.
    count: u64,
    has_ended: bool,
}

impl Receiver {
    pub(super) fn new(group: GroupId, store: &GroupStore) -> Result<Self, StoreError> {
        let tables = store.new_generation()?;
        Ok(Self { group, tables, applied: None, rows: Vec::new(), bytes: 0, count: 0, has_ended: false })
    }

    /// Takes the next frame, after checking its checksum and its place.
    pub(super) fn take(&mut self, frame: Bytes) -> Result<(), StoreError> {
        let (kind, body) = unseal(frame).ok_or(StoreError::Snapshot)?;
        match (kind, self.applied.is_some(), self.has_ended) {
            (HEAD, false, _) => self.take_head(decode(&body)?),
            (ROWS, true, false) => self.take_rows(body),
            (END, true, false) if decode::<u64>(&body)? == self.count => {
                self.has_ended = true;
                Ok(())
            }
            _ => Err(StoreError::Snapshot),
        }
    }

    fn take_head(&mut self, Head { format, group, meta }: Head) -> Result<(), StoreError> {
        if format > FORMAT {
            return Err(StoreError::Newer { found: format, known: FORMAT });
        }
        self.applied = Some(Applied { last: meta.last_log_id, membership: meta.last_membership });
        if group == self.group { Ok(()) } else { Err(StoreError::Snapshot) }
    }

    fn take_rows(&mut self, mut body: Bytes) -> Result<(), StoreError> {
        if self.bytes >= WRITE_BYTES.get() {
            self.write(None)?;
        }
        self.bytes += body.len();
        while !body.is_empty() {
            self.rows.push(take_row(&mut body).ok_or(StoreError::Snapshot)?);
            self.count += 1;
        }
        Ok(())
    }

    fn write(&mut self, applied: Option<&Applied>) -> Result<(), StoreError> {
        // A full volume would end the process, and with it the other groups.
        if !self.tables.has_room(std::mem::take(&mut self.bytes) as u64) {
            return Err(StoreError::NoRoom);
        }
        let rows = std::mem::take(&mut self.rows);
        self.tables.write(rows.iter().map(|(key, value)| (key.as_ref(), Some(value))), applied)
    }

    /// Returns the complete snapshot, which is durable.
    pub(super) fn finish(mut self) -> Result<View, StoreError> {
        let applied = self.applied.take().filter(|_| self.has_ended).ok_or(StoreError::Snapshot)?;
        // Apart from the rows, so that no two tables overlap. The step then moves them to the last level without writing them again.
        self.write(None)?;
        self.write(Some(&applied))?;
        self.tables.compact_step()?;
        Ok(Arc::new(self.tables).view())
    }
}
