//! The connections of this node that are members of a shard's shares, each with the messages that it has. A new leader
//! learns from this what the former one has handed out.
//!
//! The text of a share can have 65,535 bytes, and a small packet can change all members of a connection. So changes are sent
//! only while a window has room. The others are sent later, each member once.

use std::collections::{BTreeSet, HashMap};

use covey_core::capacity::Shrink as _;
use covey_core::shard::ShareId;
use covey_mqtt::budget::Budget;
use covey_types::{InboxSeq, OwnerEpoch};

use crate::shard::link::LinkSender;
use crate::shard::wire::{HeldMember, SharedDelivery, ToShard};
use crate::window;

/// The members, and what the leader knows about them.
#[derive(Debug)]
pub(super) struct Members {
    /// By the text of the share and by client id.
    shares: HashMap<Box<str>, HashMap<Box<str>, Member>>,
    /// Counts the frames that the leader here, or the link to it, has not taken.
    window: Budget,
    /// True if a member may wait for room in the window.
    has_unsent: bool,
}

#[derive(Debug)]
struct Member {
    held: HeldMember,
    reported: Reported,
}

/// How far the leader behind the present link knows a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reported {
    No,
    /// It knows the member, but not its latest change.
    Earlier,
    Yes,
}

impl Default for Members {
    fn default() -> Self {
        Self { shares: HashMap::new(), window: window::window(), has_unsent: false }
    }
}

impl Members {
    /// Adds a member, or changes the window of a known one, and reports it. Does nothing if a later connection of the client is a
    /// member.
    pub(super) fn open(
        &mut self,
        share: &str,
        client: &str,
        owner: OwnerEpoch,
        window: u16,
        link: Option<&LinkSender>,
    ) {
        match self.shares.get(share).and_then(|clients| clients.get(client)).map(|known| known.held.owner) {
            Some(known) if known > owner => return,
            Some(known) if known < owner => self.close(share, client, known, link),
            _ => {}
        }
        let new = || {
            let (share, client, unacknowledged) = (share.into(), client.into(), BTreeSet::new());
            Member {
                held: HeldMember { share, client, owner, window, number: None, unacknowledged },
                reported: Reported::No,
            }
        };
        let member = self.shares.entry(share.into()).or_default().entry(client.into()).or_insert_with(new);
        member.held.window = window;
        if member.reported == Reported::Yes {
            member.reported = Reported::Earlier;
        }
        if let Some(link) = link {
            self.has_unsent |= !member.report(link, &self.window);
        }
    }

    /// Removes a member, unless a later connection of the client has taken its place. This ignores the limit of the window, which
    /// has admitted a report of the same size before.
    pub(super) fn close(&mut self, share: &str, client: &str, owner: OwnerEpoch, link: Option<&LinkSender>) {
        let Some(clients) = self.shares.get_mut(share) else { return };
        if clients.get(client).is_some_and(|member| member.held.owner == owner)
            && let Some(Member { held: HeldMember { share, client, .. }, reported }) = clients.remove(client)
            && let Some(link) = link.filter(|_| reported != Reported::No)
        {
            let charge = self.window.charge(window::member_size(&share, &client));
            link.send_charged(ToShard::CloseMember { share, client, owner }, Some(charge));
        }
        clients.shrink_closely();
        if clients.is_empty() {
            self.shares.remove(share);
            self.shares.shrink_if_sparse();
        }
    }

    /// Reports all members over a new link. This ignores the limit of the window: a new leader waits only briefly for the reports
    /// before it hands out their messages again.
    pub(super) fn report_all(&mut self, link: &LinkSender) {
        // A former link may still have its frames.
        (self.window, self.has_unsent) = (window::window(), false);
        for member in self.shares.values_mut().flat_map(HashMap::values_mut) {
            member.send(link, &self.window);
        }
    }

    /// Reports the members that have waited, as far as the window has room.
    pub(super) fn report_unsent(&mut self, link: Option<&LinkSender>) {
        // The next link gets all members.
        self.has_unsent &= link.is_some();
        if let Some(link) = link.filter(|_| self.has_unsent && !self.window.is_exceeded()) {
            let members = self.shares.values_mut().flat_map(HashMap::values_mut);
            let mut unsent = members.filter(|member| member.reported != Reported::Yes);
            self.has_unsent = !unsent.all(|member| member.report(link, &self.window));
        }
    }

    /// Returns the window if members wait for room in it.
    pub(super) fn awaited_window(&self) -> Option<Budget> {
        self.has_unsent.then(|| self.window.clone())
    }

    /// Notes that the member has these messages.
    pub(super) fn delivered(&mut self, delivery: &SharedDelivery) {
        if let Some(member) = self.get_mut(&delivery.share, &delivery.client, delivery.owner) {
            if member.number != Some(delivery.number) {
                member.number = Some(delivery.number);
                member.unacknowledged.clear();
            }
            member.unacknowledged.extend(delivery.items.iter().map(|item| item.sequence));
        }
    }

    /// Notes that the member has acknowledged a message of the share with that number.
    pub(super) fn acknowledged(
        &mut self,
        share: &str,
        number: ShareId,
        client: &str,
        owner: OwnerEpoch,
        sequence: InboxSeq,
    ) {
        if let Some(member) = self.get_mut(share, client, owner).filter(|member| member.number == Some(number)) {
            member.unacknowledged.remove(&sequence);
        }
    }

    fn get_mut(&mut self, share: &str, client: &str, owner: OwnerEpoch) -> Option<&mut HeldMember> {
        Some(&mut self.shares.get_mut(share)?.get_mut(client)?.held).filter(|member| member.owner == owner)
    }
}

impl Member {
    /// Sends the member to the leader. Returns `false` if the window has no room.
    fn report(&mut self, link: &LinkSender, window: &Budget) -> bool {
        let has_room = !window.is_exceeded();
        if has_room {
            self.send(link, window);
        }
        has_room
    }

    /// A closed link needs no handling: the next one gets all members.
    fn send(&mut self, link: &LinkSender, window: &Budget) {
        let charge = window.charge(window::member_size(&self.held.share, &self.held.client));
        link.send_charged(ToShard::OpenMember(self.held.clone()), Some(charge));
        self.reported = Reported::Yes;
    }
}
