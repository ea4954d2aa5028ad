//! The slots of an inbox, packed (docs/adr/0037-packed-queues.md).
//!
//! Every replica has the slots of all queues in memory. Neighbours in a queue have similar sequence numbers and body ids, so a chunk stores
//! only the differences to its first slot, and a slot takes about 10 bytes. The encoding never leaves the process.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;

use covey_types::InboxSeq;

use super::session::Slot;
use crate::capacity::Shrink as _;

/// Bytes from which a chunk takes no further slot. A look at a slot decodes its chunk up to there, and a removal encodes it again.
const CHUNK_BYTES: usize = 240;

/// A slot with its sequence number.
pub(super) type Numbered = (InboxSeq, Slot);

/// Slots in the order of their sequence numbers. Numbers may be missing, since acknowledgements come in any order.
#[derive(Default)]
pub(super) struct Slots {
    chunks: VecDeque<Chunk>,
    /// Number of slots.
    len: usize,
}

/// One or more consecutive slots.
struct Chunk {
    /// Sequence number of the first slot.
    first: InboxSeq,
    /// Sequence number of the last slot.
    last: InboxSeq,
    /// Body id of the first slot.
    body: u64,
    /// The slots in postcard, with sequence numbers relative to `first` and body ids relative to `body`.
    bytes: Vec<u8>,
}

impl Chunk {
    /// Returns a chunk with these slots; `None` if there are none.
    fn of(slots: impl IntoIterator<Item = Numbered>) -> Option<Self> {
        let mut slots = slots.into_iter().peekable();
        let (first, slot) = slots.peek()?;
        let mut chunk = Self { first: *first, last: *first, body: slot.body, bytes: Vec::new() };
        for numbered in slots {
            chunk.push(numbered);
        }
        Some(chunk)
    }

    #[expect(
        clippy::expect_used,
        reason = "postcard fails on a full buffer or on a sequence without length; there is neither"
    )]
    fn push(&mut self, (sequence, slot): Numbered) {
        let relative = (sequence.since(self.first), Slot { body: slot.body.wrapping_sub(self.body), ..slot });
        self.bytes =
            postcard::to_extend(&relative, std::mem::take(&mut self.bytes)).expect("a vector takes every value");
        self.last = sequence;
    }

    #[expect(clippy::expect_used, reason = "only `push` writes the bytes")]
    fn iter(&self) -> impl Iterator<Item = Numbered> {
        let mut rest = self.bytes.as_slice();
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let (offset, slot): (u64, Slot);
            ((offset, slot), rest) = postcard::take_from_bytes(rest).expect("a chunk has whole slots");
            Some((InboxSeq::new(self.first.get() + offset), Slot { body: slot.body.wrapping_add(self.body), ..slot }))
        })
    }

    /// Sets the flag in place, which does not change the length of its slot. Returns the slot as it was.
    #[expect(clippy::expect_used, reason = "only `push` writes the bytes")]
    fn set_received(&mut self, sequence: InboxSeq) -> Option<Slot> {
        let mut rest = self.bytes.as_mut_slice();
        while !rest.is_empty() {
            let ((offset, slot), behind): ((u64, Slot), _) =
                postcard::take_from_bytes(rest).expect("a chunk has whole slots");
            let (len, place);
            len = rest.len() - behind.len();
            (place, rest) = rest.split_at_mut(len);
            if self.first.get() + offset == sequence.get() {
                let (received, slot) = (slot.received, Slot { received: true, ..slot });
                postcard::to_slice(&(offset, &slot), place).expect("the slot had this place");
                return Some(Slot { body: slot.body.wrapping_add(self.body), received, ..slot });
            }
        }
        None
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

    /// Slots with a sequence number of at least `from`, oldest first.
    pub(super) fn from(&self, from: InboxSeq) -> impl Iterator<Item = Numbered> {
        self.chunks.range(self.position(from)..).flat_map(Chunk::iter).skip_while(move |(sequence, _)| *sequence < from)
    }

    /// Appends a slot. Its sequence number must be above all others.
    pub(super) fn push(&mut self, numbered: Numbered) {
        self.len += 1;
        match self.chunks.back_mut() {
            Some(chunk) if chunk.bytes.len() < CHUNK_BYTES => return chunk.push(numbered),
            Some(full) => full.bytes.shrink_to_fit(),
            None => {}
        }
        self.chunks.extend(Chunk::of([numbered]));
    }

    /// Notes that the PUBREC for a slot is committed. Returns the slot as it was; `None` if there is no such slot.
    pub(super) fn set_received(&mut self, sequence: InboxSeq) -> Option<Slot> {
        self.chunks.get_mut(self.position(sequence))?.set_received(sequence)
    }

    /// Removes and returns the slots in the range for which `keep` returns `false`, oldest first.
    pub(super) fn retain(
        &mut self,
        range: RangeInclusive<InboxSeq>,
        mut keep: impl FnMut(InboxSeq, &Slot) -> bool,
    ) -> Vec<Numbered> {
        let (mut position, mut removed) = (self.position(*range.start()), Vec::new());
        while let Some(chunk) = self.chunks.get_mut(position).filter(|chunk| chunk.first <= *range.end()) {
            let kept = chunk.iter().filter_map(|(sequence, slot)| {
                if !range.contains(&sequence) || keep(sequence, &slot) {
                    return Some((sequence, slot));
                }
                removed.push((sequence, slot));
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
    pub(super) fn remove(&mut self, mut sequences: &[InboxSeq], may_go: impl Fn(&Slot) -> bool) -> Vec<Numbered> {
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

    /// Does the step to both, and returns what each has removed.
    fn take(step: Step, slots: &mut Slots, map: &mut BTreeMap<InboxSeq, Slot>) -> [Vec<Numbered>; 2] {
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
                let keep = |sequence: InboxSeq, _: &Slot| !sequence.get().is_multiple_of(every);
                let goes = |sequence: &InboxSeq, slot: &mut Slot| range.contains(sequence) && !keep(*sequence, slot);
                [slots.retain(range.clone(), keep), map.extract_if(.., goes).collect()]
            }
            Step::Remove(named) => {
                let named: Vec<InboxSeq> = named.into_iter().map(InboxSeq::new).collect();
                let goes = |sequence: &InboxSeq, slot: &mut Slot| named.contains(sequence) && !slot.received;
                [slots.remove(&named, |slot| !slot.received), map.extract_if(.., goes).collect()]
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
                for from in [InboxSeq::FIRST, InboxSeq::new(from)] {
                    let expected: Vec<Numbered> = map.range(from..).map(|(sequence, slot)| (*sequence, slot.clone())).collect();
                    prop_assert_eq!(slots.from(from).collect::<Vec<_>>(), expected);
                }
            }
        }
    }
}
