//! Shared subscriptions of a session (MQTT 5, 4.8.2): the shares that it is a member of, and their messages that its
//! client has not acknowledged.
//!
//! Messages of shares have packet ids above those of other deliveries. The ids count per connection, since a message
//! that the client does not acknowledge goes to another member. A client may still acknowledge it on its next connection, so each
//! connection has its own range of ids (docs/adr/0100-packet-ids-of-shares.md).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, PacketId, ReasonCode};
use covey_core::capacity::Shrink as _;
use covey_core::shard::{Join, OWNER_CYCLE, Operation, ShareId};
use covey_mqtt::budget::Records;
use covey_mqtt::session::{Event, Subscription};
use covey_types::{InboxSeq, OwnerEpoch};
use futures::future::{BoxFuture, OptionFuture, join_all};

use super::context::SessionContext;
use super::inflight::{Full, delivery};
use super::local::LocalSession;
use super::node_session::NodeSession;
use super::subscribe::{granted, options};
use crate::membership::FormatLevel;
use crate::shard::SharedDelivery;

/// Most unacknowledged messages of one share.
const SHARE_WINDOW: u16 = 32;
/// Most unacknowledged messages of all shares of a connection together, as long as it has fewer shares.
const CONNECTION_WINDOW: u16 = 64;
/// Unacknowledged messages above which a client is closed: it leaves shares and joins them again, and acknowledges nothing.
const MAX_UNACKNOWLEDGED: usize = 256;
/// Copies of the text of a share that a node has for each member: here, in the connection, and in the client of its shard.
const TEXT_COPIES: usize = 3;
/// Records with the client id that the node and the leader keep for a share that was left. The shard charges only those of members.
const LEFT_RECORDS: usize = 4;
/// Bytes of such a record besides the client id.
const RECORD_BYTES: usize = 128;
/// Lowest packet id of a message of a share.
const FIRST_PACKET: u16 = 49_152;
/// Number of packet ids in the range of one connection.
const PACKETS: u64 = (1 << 14) / OWNER_CYCLE;
const _: () = assert!(MAX_UNACKNOWLEDGED as u64 <= PACKETS, "the search for a free packet id must end");
/// Distance of the first packet ids of connections with the same range. Near the golden section of [`PACKETS`], so that those of many
/// connections lie apart.
const PACKET_STEP: u64 = 317;

/// Shares of one connection.
#[derive(Debug)]
pub(super) struct Shares {
    /// Receive Maximum of the client.
    receive_maximum: u16,
    /// Texts of the shared subscriptions. The value is true if a message of the share was withheld from the client.
    joined: BTreeMap<Box<str>, bool>,
    /// Shares that the client has left, and whose messages it may still work on. Their leaders hand those to no other member.
    left: BTreeMap<Box<str>, Left>,
    /// Number of SUBSCRIBEs for each share that have not asked its shard yet.
    requested: BTreeMap<MqttStr, usize>,
    /// Messages that the client has not acknowledged.
    unacknowledged: BTreeMap<PacketId, SharedMessage>,
    /// Number of those by their share. They all refer to this copy of its text.
    held: BTreeMap<Arc<str>, usize>,
    /// Number of the connection's range of packet ids, below [`OWNER_CYCLE`].
    range: u64,
    /// Number from which the next packet id in that range is derived.
    next: u64,
    /// Set at the end of the connection. A request may still join or leave a share, but no messages are taken.
    is_closed: bool,
    /// Bytes of the copies of texts, for joined and left shares and for those with unacknowledged messages. A text can have 65,535 bytes.
    text_bytes: usize,
    /// Bytes of the records of one share that was left.
    left_bytes: usize,
    /// Counts both.
    records: Records,
}

/// A share that the client has left.
#[derive(Debug, Clone, Copy)]
struct Left {
    /// True once the leader has answered, and so hands out no more.
    is_answered: bool,
    /// True if the leader has handed out a message that the client will never get.
    has_withheld: bool,
}

/// Where a message of a share comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SharedMessage {
    /// Text of the shared subscription.
    pub(super) share: Arc<str>,
    /// Number of the share.
    number: ShareId,
    /// Sequence number in its inbox.
    sequence: InboxSeq,
    /// True once the leader was told to give it to another member.
    is_returned: bool,
}

impl Shares {
    /// Returns the shares of a connection that has joined none, for a client with this Receive Maximum.
    pub(super) fn new(client: &str, receive_maximum: u16, owner: OwnerEpoch, records: Records) -> Self {
        let (joined, left, requested, unacknowledged, held) = Default::default();
        Self {
            receive_maximum,
            joined,
            left,
            requested,
            unacknowledged,
            held,
            range: owner.get() % OWNER_CYCLE,
            next: (owner.get() / OWNER_CYCLE).wrapping_mul(PACKET_STEP),
            is_closed: false,
            text_bytes: 0,
            left_bytes: LEFT_RECORDS * (client.len() + RECORD_BYTES),
            records,
        }
    }

    /// Notes a share of a SUBSCRIBE that has arrived.
    pub(super) fn request(&mut self, share: &MqttStr) {
        *self.requested.entry(share.clone()).or_default() += 1;
    }

    /// Undoes [`request`](Self::request).
    fn end_request(&mut self, wanted: &[Subscription]) {
        for wanted in wanted {
            match self.requested.get_mut(&wanted.filter) {
                Some(1) => drop(self.requested.remove(&wanted.filter)),
                Some(count) => *count -= 1,
                None => {}
            }
        }
        self.requested.shrink_closely();
    }

    /// Notes a share as joined.
    pub(super) fn join(&mut self, share: &str) {
        self.forget_left(share);
        if !self.joined.contains_key(share) {
            self.joined.insert(share.into(), false);
            self.set_text_bytes(self.text_bytes + TEXT_COPIES * share.len());
        }
    }

    /// Notes a joined share as left. Returns whether it was joined.
    fn leave(&mut self, share: &str) -> bool {
        let Some((share, has_withheld)) = self.joined.remove_entry(share) else { return false };
        self.joined.shrink_closely();
        self.left.insert(share, Left { is_answered: false, has_withheld });
        self.update_charge();
        true
    }

    /// Forgets a share that was left. Returns whether there was one.
    fn forget_left(&mut self, share: &str) -> bool {
        let was_left = self.left.remove(share).is_some();
        if was_left {
            self.left.shrink_closely();
            self.set_text_bytes(self.text_bytes - TEXT_COPIES * share.len());
        }
        was_left
    }

    fn set_text_bytes(&mut self, bytes: usize) {
        self.text_bytes = bytes;
        self.update_charge();
    }

    fn update_charge(&mut self) {
        self.records.set(self.text_bytes + self.left.len() * self.left_bytes);
    }

    /// Returns whether the connection has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns how many messages of each share may be unacknowledged.
    fn window(&self) -> u16 {
        let shares = u16::try_from(self.joined.len()).unwrap_or(u16::MAX).max(1);
        (CONNECTION_WINDOW / shares).min(SHARE_WINDOW).min(self.receive_maximum).max(1)
    }

    /// Takes in messages of a share. Returns the events for the connection, and the messages that cannot be decoded.
    ///
    /// # Errors
    /// Returns [`Full`] if the client has too many unacknowledged messages: the session must be closed with 0x97.
    pub(super) fn take(&mut self, messages: &SharedDelivery) -> Result<(Vec<Event>, Vec<InboxSeq>), Full> {
        let (mut events, mut unreadable) = (Vec::new(), Vec::new());
        for item in &messages.items {
            if self.unacknowledged.len() >= MAX_UNACKNOWLEDGED {
                return Err(Full);
            }
            let Some(packet) = self.free_packet() else { continue };
            let Some(mut event) = delivery(packet, item) else {
                unreadable.push(item.sequence);
                continue;
            };
            if let Event::Deliver(delivery) = &mut event {
                delivery.is_shared = true;
            }
            let (share, number, sequence) = (self.hold(&messages.share), messages.number, item.sequence);
            self.unacknowledged.insert(packet, SharedMessage { share, number, sequence, is_returned: false });
            events.push(event);
        }
        Ok((events, unreadable))
    }

    /// Counts an unacknowledged message of a share, and returns the text for it.
    fn hold(&mut self, share: &str) -> Arc<str> {
        let (text, count) = self.held.remove_entry(share).unwrap_or_else(|| {
            self.set_text_bytes(self.text_bytes + share.len());
            (share.into(), 0)
        });
        self.held.insert(text.clone(), count + 1);
        text
    }

    /// Returns the next packet id that is not in use.
    fn free_packet(&mut self) -> Option<PacketId> {
        loop {
            let offset = self.range * PACKETS + self.next % PACKETS;
            let packet = PacketId::new(FIRST_PACKET + u16::try_from(offset).ok()?)?;
            self.next = self.next.wrapping_add(1);
            if !self.unacknowledged.contains_key(&packet) {
                return Some(packet);
            }
        }
    }

    /// Ends a delivery and returns its message; `None` for an unknown packet id.
    fn acknowledge(&mut self, packet: PacketId) -> Option<SharedMessage> {
        let message = self.unacknowledged.remove(&packet)?;
        if let Some(count @ 2..) = self.held.get_mut(&message.share) {
            *count -= 1;
        } else {
            self.held.remove(&message.share);
            self.held.shrink_closely();
            self.unacknowledged.shrink_closely();
            self.set_text_bytes(self.text_bytes - message.share.len());
        }
        Some(message)
    }

    /// Notes that the unacknowledged messages of a share go to other members.
    fn note_returned(&mut self, share: &str) {
        let Some((text, _)) = self.held.get_key_value(share) else { return };
        for message in self.unacknowledged.values_mut() {
            message.is_returned |= Arc::ptr_eq(&message.share, text);
        }
    }

    /// Ends a delivery and returns its message, if that has gone to another member.
    pub(super) fn take_returned(&mut self, packet: PacketId) -> Option<SharedMessage> {
        if self.unacknowledged.get(&packet)?.is_returned { self.acknowledge(packet) } else { None }
    }

    /// Returns whether the client has left a share, its leader has answered, and no message of it is unacknowledged.
    fn is_done_with(&self, share: &str) -> bool {
        self.left.get(share).is_some_and(|left| left.is_answered) && !self.held.contains_key(share)
    }

    /// Ends a delivery that the client may not receive, and returns its message.
    pub(super) fn withhold(&mut self, packet: PacketId) -> Option<SharedMessage> {
        let message = self.acknowledge(packet)?;
        // A share stays joined until the session's own shard has committed the UNSUBSCRIBE.
        let left = self.left.get_mut(&*message.share).map(|left| &mut left.has_withheld);
        if let Some(has_withheld) = left.or_else(|| self.joined.get_mut(&*message.share)) {
            *has_withheld = true;
        }
        Some(message)
    }
}

impl SessionContext {
    /// Takes messages of all shares of the session for its connection.
    pub(super) fn open_shares(&self, local: &LocalSession) {
        let Some(shares) = local.used_shares().filter(|shares| !shares.is_closed) else { return };
        for share in shares.joined.keys() {
            self.shard_client_of(share).open_member(share, &local.client, local.owner, shares.window());
        }
    }

    /// Ends the connection's part in all shares. A durable session stays a member.
    pub(super) fn close_shares(&self, local: &LocalSession) {
        let (joined, left) = {
            let mut shares = local.shares();
            shares.is_closed = true;
            // They stay noted for an UNSUBSCRIBE that is still running.
            (shares.joined.clone(), shares.left.clone())
        };
        for share in left.keys() {
            // Also if a SUBSCRIBE that is still running has joined it again since.
            local.shares().forget_left(share);
            self.shard_client_of(share).close_member(share, &local.client, local.owner);
        }
        for share in joined.into_keys() {
            let shard = self.shard_client_of(&share);
            shard.close_member(&share, &local.client, local.owner);
            if !local.is_durable {
                // Resent until it is answered; the answer is not needed.
                drop(shard.call(Operation::Leave { share, client: local.client.clone(), owner: local.owner }));
            }
        }
    }

    /// Ends the connection's part in a share, if the client has left it. Its unacknowledged messages go to other members.
    pub(super) fn close_left(&self, local: &LocalSession, share: &str) {
        let Some(mut shares) = local.used_shares() else { return };
        if shares.forget_left(share) {
            shares.note_returned(share);
            self.shard_client_of(share).close_member(share, &local.client, local.owner);
        }
    }

    /// Does the same only if the connection [is done](Shares::is_done_with) with the share.
    pub(super) fn close_left_if_done(&self, local: &LocalSession, share: &str) {
        let is_done = local.shares().is_done_with(share);
        if is_done {
            self.close_left(local, share);
        }
    }

    /// Notes that the leader of a share that was left hands out no more messages to the connection.
    fn confirm_left(&self, local: &LocalSession, share: &str) {
        if let Some(left) = local.shares().left.get_mut(share) {
            left.is_answered = true;
        }
        self.close_left_if_done(local, share);
    }

    /// Tells the shards of shares that the client has acknowledged their messages. Ignores other packet ids. Returns whether there was
    /// such a message.
    pub(super) fn acknowledge_shared(&self, local: &LocalSession, packet_ids: &[PacketId]) -> bool {
        // Locked until all are sent. An UNSUBSCRIBE could otherwise close the member first, and the leader would hand them out again.
        let Some(mut shares) = local.used_shares() else { return false };
        let messages: Vec<_> = packet_ids.iter().filter_map(|packet| shares.acknowledge(*packet)).collect();
        for SharedMessage { share, number, sequence, .. } in &messages {
            self.shard_client_of(share).acknowledge_shared(share, *number, &local.client, local.owner, *sequence);
        }
        drop(shares);
        for message in &messages {
            self.close_left_if_done(local, &message.share);
        }
        !messages.is_empty()
    }
}

impl NodeSession {
    /// Joins the shares among the subscriptions that the session has admitted, and sets their codes for the SUBACK.
    pub(super) async fn join_shares(&self, wanted: &[Subscription], codes: &mut [ReasonCode]) {
        if let Some(mut shares) = self.local.used_shares() {
            shares.end_request(wanted);
        }
        let admitted = wanted.iter().zip(codes).filter(|(wanted, code)| is_shared(&wanted.filter) && !code.is_error());
        let admitted: Vec<_> = admitted.collect();
        // A packet can repeat a share thousands of times. Each part of it joins once, with the options that would replace the others.
        let last: BTreeMap<&str, _> = admitted.iter().map(|(wanted, _)| (wanted.filter.as_str(), *wanted)).collect();
        if last.is_empty() {
            return;
        }
        let joins = last.into_iter().map(|(share, wanted)| async move { (share, self.join(wanted).await) });
        let joined: BTreeMap<&str, ReasonCode> = join_all(joins.collect::<Vec<_>>()).await.into_iter().collect();
        for (wanted, code) in admitted {
            *code = joined.get(wanted.filter.as_str()).copied().filter(|code| code.is_error()).unwrap_or(*code);
        }
        self.context.open_shares(&self.local);
    }

    /// Makes the session a member of a share. Pending forever if the epoch ended.
    async fn join(&self, wanted: &Subscription) -> ReasonCode {
        let local = &self.local;
        let share: Box<str> = wanted.filter.as_str().into();
        let shard = self.context.shard_client_of(&share);
        shard.membership_window().relieved().await;
        // The member would keep a withheld message until its connection ends.
        if local.shares().left.get(&share).is_some_and(|left| left.has_withheld) {
            self.context.close_left(local, &share);
        }
        // Noted first: a connection that ends meanwhile leaves the share after it has joined it.
        local.shares().join(&share);
        let join = Join {
            share: share.clone(),
            client: local.client.clone(),
            owner: local.owner,
            bound_to: (!local.is_durable).then_some((self.context.node, local.epoch)),
            options: options(wanted),
            limits: self.context.limits(),
        };
        let join = if self.context.format_level.is_at_least(FormatLevel::USER_QUOTAS) {
            Operation::JoinAs(join, (*local.principal).into())
        } else {
            Operation::Join(join)
        };
        let joined = shard.call(join).await;
        let code = granted(joined, 1).await.first().copied().unwrap_or(ReasonCode::UnspecifiedError);
        if code == ReasonCode::QuotaExceeded {
            local.shares().leave(&share);
            self.context.confirm_left(local, &share);
            OptionFuture::from(self.remove_refused(&wanted.filter)).await;
        }
        code
    }

    /// Removes the subscription of a durable session that the share has refused, unless a later SUBSCRIBE asks for it. That one has
    /// reached the session's shard already, and without the subscription the share would dismiss the member.
    fn remove_refused(&self, share: &MqttStr) -> Option<BoxFuture<'static, Vec<bool>>> {
        let is_durable = self.local.is_durable;
        // Locked until the operation is sent, so that it precedes the next SUBSCRIBE and the end of the connection.
        let shares = self.local.shares();
        (is_durable && !shares.is_closed && !shares.requested.contains_key(share))
            .then(|| self.unsubscribe_durable(&[share.as_str().into()]))
    }

    /// Leaves the shares among the filters. Returns whether the session was a member, per filter.
    pub(super) async fn leave_shares(&self, filters: &[Box<str>]) -> Vec<bool> {
        let local = &self.local;
        let leaves = filters.iter().map(|filter| async move {
            if !local.used_shares().is_some_and(|shares| shares.joined.contains_key(filter)) {
                return false;
            }
            let shard = self.context.shard_client_of(filter);
            shard.membership_window().relieved().await;
            // The packet may repeat the filter.
            if !local.shares().leave(filter) {
                return false;
            }
            let (share, client, owner) = (filter.clone(), local.client.clone(), local.owner);
            if shard.call(Operation::Leave { share, client, owner }).await.is_err() {
                return std::future::pending().await;
            }
            self.context.confirm_left(local, filter);
            true
        });
        let left = join_all(leaves).await;
        if left.contains(&true) {
            // The others may have more unacknowledged messages now.
            self.context.open_shares(local);
        }
        left
    }
}

#[cfg(test)]
mod tests;
