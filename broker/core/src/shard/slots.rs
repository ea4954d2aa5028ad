//! The slots of an inbox, packed (docs/adr/0037-packed-queues.md).
//!
//! Every replica has the slots of all queues in memory. Neighbours in a queue have similar sequence numbers and body ids, so a chunk stores
//! only the differences to its first slot, and a slot takes about 10 bytes, and 4 more for each subscription identifier. The encoding never
//! leaves the process.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;

use covey_types::{InboxSeq, Knob};

use super::session::{Slot, Summary};
use crate::capacity::Shrink as _;

/// Bytes from which a chunk takes no further slot. A look at a slot decodes its chunk up to there, and a removal encodes it again.
const CHUNK_BYTES: Knob = Knob::new(240, 16);

/// Slots that were removed, with their sequence numbers.
pub(super) type Removed = Vec<(InboxSeq, Summary)>;

/// Slots in the order of their sequence numbers. Numbers may be missing, since acknowledgements come in any order.
#[derive(Default)]
pub(super) struct Slots {
    chunks: VecDeque<Chunk>,
    /// Number of slots.
    len: usize,
    /// Sequence number behind the last slot that was added with the retain flag.
    end_of_retained: InboxSeq,
}

/// One or more consecutive slots.
struct Chunk {
    /// Sequence number of the first slot.
    first: InboxSeq,
    /// Sequence number of the last slot.
    last: InboxSeq,
    /// Body id of the first slot.
    body: u64,
    /// The slots in postcard, with sequence numbers relative to `first` and body ids relative to `body`. Its identifiers follow each.
    bytes: Vec<u8>,
}

/// A slot of a chunk. Its subscription identifiers are not decoded: there may be thousands, and a removal does not need them.
struct Packed<'a> {
    sequence: InboxSeq,
    slot: Summary,
    identifiers: &'a [Identifier],
}

/// A subscription identifier in a chunk.
type Identifier = [u8; size_of::<u32>()];

impl Packed<'_> {
    fn decode(&self) -> (InboxSeq, Slot) {
        (self.sequence, self.slot.with(self.identifiers.iter().copied().map(u32::from_ne_bytes).collect()))
    }
}

impl Chunk {
    /// Returns a chunk with these slots; `None` if there are none.
    fn of<'a>(slots: impl IntoIterator<Item = Packed<'a>>) -> Option<Self> {
        let mut slots = slots.into_iter().peekable();
        let first = slots.peek()?;
        let mut chunk = Self { first: first.sequence, last: first.sequence, body: first.slot.body, bytes: Vec::new() };
        for packed in slots {
            chunk.push(&packed);
        }
        Some(chunk)
    }

    #[expect(
        clippy::expect_used,
        reason = "postcard fails on a full buffer or on a sequence without length; there is neither"
    )]
    fn push(&mut self, packed: &Packed<'_>) {
        self.bytes =
            postcard::to_extend(&self.relative(packed.sequence, &packed.slot), std::mem::take(&mut self.bytes))
                .expect("a vector takes every value");
        self.bytes.extend_from_slice(packed.identifiers.as_flattened());
        self.last = packed.sequence;
    }

    /// Returns what precedes the identifiers of a slot.
    fn relative(&self, sequence: InboxSeq, slot: &Summary) -> (u64, Summary) {
        (sequence.since(self.first), Summary { body: slot.body.wrapping_sub(self.body), ..*slot })
    }

    /// Returns the slots, each behind the index of its first byte.
    #[expect(clippy::expect_used, reason = "only `push` writes the bytes")]
    fn iter(&self) -> impl Iterator<Item = (usize, Packed<'_>)> {
        let mut rest = self.bytes.as_slice();
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let index = self.bytes.len() - rest.len();
            let ((offset, slot), behind): ((u64, Summary), _) =
                postcard::take_from_bytes(rest).expect("a chunk has whole slots");
            let identifiers;
            (identifiers, rest) = behind.split_at(slot.identifiers * size_of::<Identifier>());
            let sequence = InboxSeq::new(self.first.get() + offset);
            let slot = Summary { body: slot.body.wrapping_add(self.body), ..slot };
            Some((index, Packed { sequence, slot, identifiers: identifiers.as_chunks().0 }))
        })
    }

    /// Sets the flag in place, which does not change the length of its slot. Returns the slot as it was.
    #[expect(clippy::expect_used, reason = "only `push` writes the bytes")]
    fn set_received(&mut self, sequence: InboxSeq) -> Option<Slot> {
        let (index, packed) = self.iter().find(|(_, packed)| packed.sequence == sequence)?;
        let (_, before) = packed.decode();
        let after = self.relative(sequence, &Summary { received: true, ..packed.slot });
        postcard::to_slice(&after, self.bytes.get_mut(index..)?).expect("the slot had this place");
        Some(before)
    }
}

impl Slots {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the sequence number of the oldest slot.
    pub(super) fn first(&self) -> Option<InboxSeq> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    /// Returns a sequence number from which on no slot has the retain flag.
    pub(super) fn end_of_retained(&self) -> InboxSeq {
        self.end_of_retained
    }

    /// Returns the sequence numbers, oldest first.
    pub(super) fn sequences(&self) -> impl Iterator<Item = InboxSeq> {
        self.chunks.iter().flat_map(Chunk::iter).map(|(_, packed)| packed.sequence)
    }

    /// Slots with a sequence number of at least `from`, oldest first.
    pub(super) fn from(&self, from: InboxSeq) -> impl Iterator<Item = (InboxSeq, Slot)> {
        let slots = self.chunks.range(self.position(from)..).flat_map(Chunk::iter);
        slots.skip_while(move |(_, packed)| packed.sequence < from).map(|(_, packed)| packed.decode())
    }

    /// Appends a slot. Its sequence number must be above all others.
    pub(super) fn push(&mut self, (sequence, slot): (InboxSeq, Slot)) {
        self.len += 1;
        if slot.retain {
            self.end_of_retained = sequence.next();
        }
        let identifiers: Vec<Identifier> = slot.identifiers.iter().copied().map(u32::to_ne_bytes).collect();
        let packed = Packed { sequence, slot: slot.summary(), identifiers: &identifiers };
        match self.chunks.back_mut() {
            Some(chunk) if chunk.bytes.len() < CHUNK_BYTES.get() => return chunk.push(&packed),
            Some(full) => full.bytes.shrink_to_fit(),
            None => {}
        }
        self.chunks.extend(Chunk::of([packed]));
    }

    /// Notes that the PUBREC for a slot is committed. Returns the slot as it was; `None` if there is no such slot.
    pub(super) fn set_received(&mut self, sequence: InboxSeq) -> Option<Slot> {
        self.chunks.get_mut(self.position(sequence))?.set_received(sequence)
    }

    /// Removes and returns the slots in the range for which `keep` returns `false`, oldest first.
    pub(super) fn retain(
        &mut self,
        range: RangeInclusive<InboxSeq>,
        mut keep: impl FnMut(InboxSeq, &Summary) -> bool,
    ) -> Removed {
        let (mut position, mut removed) = (self.position(*range.start()), Vec::new());
        while let Some(chunk) = self.chunks.get_mut(position).filter(|chunk| chunk.first <= *range.end()) {
            let kept = chunk.iter().filter_map(|(_, packed)| {
                if !range.contains(&packed.sequence) || keep(packed.sequence, &packed.slot) {
                    return Some(packed);
                }
                removed.push((packed.sequence, packed.slot));
                None
            });
            if let Some(rest) = Chunk::of(kept) {
                *chunk = rest;
                position += 1;
            } else {
                self.chunks.remove(position);
            }
        }
        self.len -= removed.len();
        self.chunks.shrink_closely();
        removed
    }

    /// Removes and returns the slots with these ascending sequence numbers, if `may_go` returns true for them. It decodes only
    /// chunks that can have one of them.
    pub(super) fn remove(&mut self, mut sequences: &[InboxSeq], may_go: impl Fn(&Summary) -> bool) -> Removed {
        let mut removed = Vec::new();
        while let Some(&first) = sequences.first()
            && let Some(last) = self.chunks.get(self.position(first)).map(|chunk| chunk.last)
        {
            let named;
            (named, sequences) = sequences.split_at(sequences.iter().take_while(|named| **named <= last).count());
            removed.extend(self.retain(first..=last, |sequence, slot| !(named.contains(&sequence) && may_go(slot))));
        }
        removed
    }

    /// Returns the position of the first chunk that has this sequence number or a higher one.
    fn position(&self, sequence: InboxSeq) -> usize {
        self.chunks.partition_point(|chunk| chunk.last < sequence)
    }

    /// Returns the bytes of memory that are allocated.
    #[cfg(test)]
    pub(super) fn allocated(&self) -> usize {
        self.chunks.capacity() * size_of::<Chunk>()
            + self.chunks.iter().map(|chunk| chunk.bytes.capacity()).sum::<usize>()
    }
}

/// Shows the slots, not their chunks: a replica that has restarted has other chunks.
impl fmt::Debug for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.from(InboxSeq::FIRST)).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use covey_codec::QoS;
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        /// Appends this many slots like this one, with this distance between their sequence numbers and body ids.
        Push(u8, Slot, u64),
        /// Removes the slots in a range whose sequence number is a multiple of this one, and marks the others as received.
        Retain(u64, u64, u64),
        /// Removes these slots unless they are received.
        Remove(Vec<u64>),
    }

    fn any_slot() -> impl Strategy<Value = Slot> {
        let identifiers = prop_oneof![9 => Just(Vec::new()), 1 => prop::collection::vec(any::<u32>(), 1..90)];
        (any::<(u64, u32, bool)>(), identifiers).prop_map(|((body, size, retain), identifiers)| {
            let qos = if retain { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
            Slot { body, size, qos, retain, received: false, identifiers }
        })
    }

    fn any_step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..70_u8, any_slot(), 1..4_u64).prop_map(|(count, slot, distance)| Step::Push(count, slot, distance)),
            (0..500_u64, 0..500_u64, 1..4_u64).prop_map(|(low, high, every)| Step::Retain(low, high, every)),
            prop::collection::btree_set(0..500_u64, 0..200).prop_map(|named| Step::Remove(named.into_iter().collect())),
        ]
    }

    #[test]
    fn an_inbox_that_was_long_keeps_little_room() {
        let mut slots = Slots::default();
        for body in 0..5000 {
            let slot =
                Slot { body, size: 1, qos: QoS::AtLeastOnce, retain: false, received: false, identifiers: vec![] };
            slots.push((InboxSeq::new(body), slot));
        }
        assert!(slots.chunks.len() > 16);
        slots.retain(InboxSeq::FIRST..=InboxSeq::new(4998), |_, _| false);
        assert!(slots.len() == 1 && slots.chunks.capacity() <= 8, "{}", slots.chunks.capacity());
    }

    #[test]
    fn the_end_of_the_retained_messages_does_not_move_with_other_ones() {
        let mut slots = Slots::default();
        for (body, retain, end) in [(0, false, 0), (1, true, 2), (2, false, 2), (3, true, 4)] {
            let slot = Slot { body, size: 1, qos: QoS::AtLeastOnce, retain, received: false, identifiers: vec![] };
            slots.push((InboxSeq::new(body), slot));
            assert_eq!(slots.end_of_retained().get(), end);
        }
    }

    /// Does the step to both, and returns what each has removed.
    fn take(step: Step, slots: &mut Slots, map: &mut BTreeMap<InboxSeq, Slot>) -> [Removed; 2] {
        let summary = |(sequence, slot): (InboxSeq, Slot)| (sequence, slot.summary());
        match step {
            Step::Push(count, mut slot, distance) => {
                for _ in 0..count {
                    let sequence = InboxSeq::new(map.keys().next_back().map_or(0, |last| last.get() + distance));
                    slot.body = slot.body.wrapping_add(distance);
                    slots.push((sequence, slot.clone()));
                    map.insert(sequence, slot.clone());
                }
                Default::default()
            }
            Step::Retain(low, high, every) => {
                let range = InboxSeq::new(low)..=InboxSeq::new(high);
                for sequence in (low..=high).map(InboxSeq::new) {
                    assert_eq!(slots.set_received(sequence).as_ref(), map.get(&sequence));
                    map.entry(sequence).and_modify(|slot| slot.received = true);
                }
                let keep = |sequence: InboxSeq, _: &Summary| !sequence.get().is_multiple_of(every);
                let goes = |sequence: &InboxSeq, slot: &mut Slot| {
                    range.contains(sequence) && !keep(*sequence, &slot.summary())
                };
                [slots.retain(range.clone(), keep), map.extract_if(.., goes).map(summary).collect()]
            }
            Step::Remove(named) => {
                let named: Vec<InboxSeq> = named.into_iter().map(InboxSeq::new).collect();
                let goes = |sequence: &InboxSeq, slot: &mut Slot| named.contains(sequence) && !slot.received;
                [slots.remove(&named, |slot| !slot.received), map.extract_if(.., goes).map(summary).collect()]
            }
        }
    }

    proptest! {
        #[test]
        fn packed_slots_agree_with_a_map(steps in prop::collection::vec((any_step(), 0..500_u64), 0..30)) {
            let (mut slots, mut map) = (Slots::default(), BTreeMap::new());
            for (step, from) in steps {
                let [removed, expected] = take(step, &mut slots, &mut map);
                prop_assert_eq!(removed, expected);
                prop_assert_eq!((slots.len(), slots.first()), (map.len(), map.keys().next().copied()));
                prop_assert!(slots.sequences().eq(map.keys().copied()));
                prop_assert!(map.range(slots.end_of_retained()..).all(|(_, slot)| !slot.retain));
                for from in [InboxSeq::FIRST, InboxSeq::new(from)] {
                    let expected: Vec<_> = map.range(from..).map(|(sequence, slot)| (*sequence, slot.clone())).collect();
                    prop_assert_eq!(slots.from(from).collect::<Vec<_>>(), expected);
                }
            }
        }
    }
}
