//! The packet ids of QoS 2 publishes that the client of a durable session has not released.
//!
//! A client of MQTT 3.1.1 can have 65,535. From format level 21 on, the row of a session takes [`INLINE_IDS`] of them, and the others are
//! in pages. So a publish or a PUBREL writes a bounded number of ids, and the end of a session deletes a bounded number of rows.

use std::collections::{BTreeMap, BTreeSet};

use covey_types::{Knob, OwnerEpoch};
use serde::{Deserialize, Serialize};

use super::acknowledge::REPEATED_QOS2;
use super::command::Outcome;
use super::rare::Unused;
use super::session::SessionId;
use super::state::ShardState;
use crate::rows::{self, Rows};

/// Format level from which a session's packet ids beyond the first 64 are stored in pages.
pub const PAGED_PACKET_IDS: u32 = 21;
/// Packet ids that a session may reserve also when the shard has no room: the default Receive Maximum.
const GUARANTEED_IDS: usize = 64;
/// Most packet ids that are added to a row `q`.
const INLINE_IDS: Knob = Knob::new(64, 1);
/// Most packet ids in a page: those with the same high byte.
const PAGE_IDS: usize = 256;

/// Numbers of publishes, by packet id. It is also the value of a row `r`, which has one page.
pub(super) type Numbers = BTreeMap<u16, u64>;

/// Value of a row `q`: QoS 2 publishes from the client of a durable session.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receiving {
    /// Number of the last publish.
    pub(super) last: u64,
    /// Publishes that are not released, except those in [`Pages`].
    pub(super) numbers: Numbers,
}

impl Unused for Receiving {
    const UNUSED: &'static Self = &Self { last: 0, numbers: Numbers::new() };
}

/// The packet ids that have found no room in the rows of their sessions. Few sessions have any.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// No value is empty.
    sessions: BTreeMap<SessionId, Paged>,
    /// Pages that the current entry has changed.
    dirty: BTreeSet<(SessionId, u8)>,
}

/// The pages of one session.
#[derive(Debug, Default)]
struct Paged {
    numbers: Numbers,
    /// Lowest number of each page that is not empty.
    lowest: BTreeMap<u8, u64>,
}

fn page_of(packet: u16) -> u8 {
    packet.to_be_bytes()[0]
}

impl Paged {
    fn page(&self, page: u8) -> impl Iterator<Item = (u16, u64)> {
        let ids = u16::from_be_bytes([page, 0])..=u16::from_be_bytes([page, u8::MAX]);
        self.numbers.range(ids).map(|(packet, number)| (*packet, *number))
    }
}

impl Pages {
    fn get(&self, id: SessionId, packet: u16) -> Option<u64> {
        self.sessions.get(&id)?.numbers.get(&packet).copied()
    }

    /// Returns the number of packet ids of a session.
    pub(super) fn len_of(&self, id: SessionId) -> usize {
        self.sessions.get(&id).map_or(0, |paged| paged.numbers.len())
    }

    fn lowest_of(&self, id: SessionId) -> Option<u64> {
        self.sessions.get(&id)?.lowest.values().min().copied()
    }

    /// Adds a packet id, without writing its row.
    pub(super) fn insert(&mut self, id: SessionId, packet: u16, number: u64) {
        let paged = self.sessions.entry(id).or_default();
        paged.numbers.insert(packet, number);
        paged.lowest.entry(page_of(packet)).and_modify(|lowest| *lowest = number.min(*lowest)).or_insert(number);
    }

    /// Removes a packet id, and returns whether it was there.
    fn remove(&mut self, id: SessionId, packet: u16) -> bool {
        let (Some(paged), page) = (self.sessions.get_mut(&id), page_of(packet)) else { return false };
        if paged.numbers.remove(&packet).is_none() {
            return false;
        }
        match paged.page(page).map(|(_, number)| number).min() {
            Some(lowest) => paged.lowest.insert(page, lowest),
            None => paged.lowest.remove(&page),
        };
        if paged.numbers.is_empty() {
            self.sessions.remove(&id);
        }
        self.dirty.insert((id, page));
        true
    }

    /// Removes all packet ids of a session, and returns their number.
    pub(super) fn remove_all(&mut self, id: SessionId) -> usize {
        let Some(paged) = self.sessions.remove(&id) else { return 0 };
        self.dirty.extend(paged.lowest.keys().map(|page| (id, *page)));
        paged.numbers.len()
    }

    /// Writes the rows that have changed since the last call.
    pub(super) fn write_dirty(&mut self, rows: &mut dyn Rows) {
        while let Some((id, page)) = self.dirty.pop_first() {
            let numbers: Numbers = self.sessions.get(&id).into_iter().flat_map(|paged| paged.page(page)).collect();
            rows::put_or_delete(
                rows,
                rows::key(b'r', &[id, page.into()]),
                Some(&numbers).filter(|all| !all.is_empty()),
            );
        }
    }
}

impl ShardState {
    /// Applies [`Operation::BeginQos2`](super::command::Operation::BeginQos2).
    pub(super) fn begin_qos2(&mut self, client: &str, owner: OwnerEpoch, packet: u16) -> Outcome {
        let Some((id, session)) = self.session_held_by(client, owner) else { return Outcome::Stale };
        let (inline, created_by) = (&session.receiving.numbers, session.profile.created_by);
        let known = inline.get(&packet).copied().or_else(|| self.pages.get(id, packet));
        let floor = inline.values().min().copied().into_iter().chain(self.pages.lowest_of(id)).min();
        if known.is_none() && inline.len() + self.pages.len_of(id) >= GUARANTEED_IDS && !self.has_room_for_unreleased()
        {
            return Outcome::Known(false);
        }
        let Some(number) = known.or_else(|| self.reserve(id, packet)) else { return Outcome::Stale };
        let floor = floor.unwrap_or(number);
        if known.is_some() && self.format_level >= REPEATED_QOS2 {
            return Outcome::Qos2Repeated { number, floor, created_by };
        }
        Outcome::Qos2Begun { number, floor, created_by }
    }

    /// Gives a new packet id the next number of its session, and returns that; `None` for an unknown session.
    fn reserve(&mut self, id: SessionId, packet: u16) -> Option<u64> {
        let receiving = self.sessions.get_mut(&id)?.receiving.make_mut();
        receiving.last += 1;
        if receiving.numbers.len() < INLINE_IDS.get() || self.format_level < PAGED_PACKET_IDS {
            receiving.numbers.insert(packet, receiving.last);
        } else {
            self.pages.insert(id, packet, receiving.last);
            self.pages.dirty.insert((id, page_of(packet)));
        }
        self.unreleased += 1;
        self.dirty.receiving.insert(id);
        Some(receiving.last)
    }

    /// Applies [`Operation::Release`](super::command::Operation::Release).
    pub(super) fn release(&mut self, client: &str, owner: OwnerEpoch, packet: u16) -> Outcome {
        let Some((id, session)) = self.held(client, owner) else { return Outcome::Stale };
        let inline = session.receiving.used_mut().and_then(|receiving| receiving.numbers.remove(&packet));
        let known = inline.is_some() || self.pages.remove(id, packet);
        self.unreleased -= usize::from(known);
        self.dirty.receiving.insert(id);
        Outcome::Known(known)
    }

    /// Frees the packet ids of all QoS 2 publishes.
    pub(super) fn forget_unreleased(&mut self) {
        for (id, session) in &mut self.sessions {
            self.pages.remove_all(*id);
            if session.receiving.used_mut().is_some_and(|receiving| !std::mem::take(&mut receiving.numbers).is_empty())
            {
                self.dirty.receiving.insert(*id);
            }
        }
        self.unreleased = 0;
    }

    /// Returns the most packet ids that a publish or a PUBREL of the client writes.
    pub(super) fn ids_written_for(&self, client: &str) -> usize {
        self.session_of(client)
            .map_or(0, |(id, session)| session.receiving.numbers.len() + self.pages.len_of(id).min(PAGE_IDS))
    }
}
