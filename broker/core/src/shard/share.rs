//! Shared subscriptions (MQTT 5, 4.8.2): one inbox for several sessions, each message for one of them.
//!
//! A share is in the shard that its text belongs to; the sessions of its members are in the shards of their client ids.
//! Which members are connected, and which message each of them has, is known to the shard's leader only. The share ends
//! with its last member.

use std::collections::BTreeMap;

use covey_codec::topic::split_shared;
use covey_types::{InboxSeq, NodeEpoch, NodeId, OwnerEpoch};
use serde::{Deserialize, Serialize};

use super::command::{Join, Outcome, Subscribed};
use super::quota::member_bytes;
use super::session::{Inbox, Limits, SessionId};
use super::state::{Effect, ShardState};
use crate::capacity::Shrink as _;
use crate::rows::{self, Rows, Unreadable};
use crate::subscriptions::{Options, QosCounts};
use crate::topic::Filter;

/// Number of a share within its shard. Shares and sessions are counted together, since both have an inbox.
pub type ShareId = SessionId;

/// Value of a row `g`: what all members have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Common {
    /// Text of the subscription, `$share/<name>/<filter>`.
    pub(super) text: Box<str>,
    /// Limits of the inbox, from the last SUBSCRIBE.
    pub(super) limits: Limits,
    /// Number of SUBSCRIBEs so far.
    pub(super) joined: u64,
}

/// Value of a row `j`: a session that receives a part of the messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Owner epoch of the connection that subscribed, in the shard of the client id.
    pub owner: OwnerEpoch,
    /// Number of its SUBSCRIBE among all of the share, counted from 1.
    pub joined: u64,
    /// Node and epoch that end the membership of a transient session with them; `None` for a durable session.
    pub bound_to: Option<(NodeId, NodeEpoch)>,
    /// Subscription options.
    pub options: Options,
    /// User name; `None` if the member has joined below format level 15. It follows the other fields in the row, if there is one.
    #[serde(skip)]
    pub user: Option<Box<str>>,
}

impl Member {
    fn encode(&self) -> Vec<u8> {
        self.user.as_ref().map_or_else(|| rows::encode(self), |user| rows::encode(&(self, user)))
    }

    fn decode(row: &[u8]) -> Result<Self, Unreadable> {
        let (member, rest) = postcard::take_from_bytes(row).map_err(|_| Unreadable { kind: 'j' })?;
        let user = (!rest.is_empty()).then(|| rows::decode(b'j', rest)).transpose()?;
        Ok(Self { user, ..member })
    }

    fn user_bytes(&self) -> u64 {
        self.user.as_deref().map_or(0, str::len) as u64
    }
}

/// A shared subscription.
#[derive(Debug)]
pub struct Share {
    pub(super) common: Common,
    /// Filter that messages are matched with.
    filter: Filter,
    /// Members by client id.
    pub members: BTreeMap<Box<str>, Member>,
    /// Messages that no member has acknowledged.
    pub inbox: Inbox,
    /// Members, counted by QoS.
    counts: QosCounts,
}

impl Share {
    /// Returns a share without members; `None` if the text is not a shared subscription.
    fn new(common: Common) -> Option<Self> {
        let (_, filter) = split_shared(&common.text)?;
        let filter = filter.parse().ok()?;
        let (members, inbox, counts) = (BTreeMap::new(), Inbox::default(), QosCounts::default());
        Some(Self { common, filter, members, inbox, counts })
    }

    /// Returns the text of the subscription, `$share/<name>/<filter>`.
    pub fn text(&self) -> &str {
        &self.common.text
    }

    /// Returns the limits of the inbox.
    pub fn limits(&self) -> Limits {
        self.common.limits
    }

    /// Returns the user towards whose quota the inbox counts: that of the member with the lowest client id.
    pub(super) fn user(&self) -> Option<&str> {
        self.members.values().next()?.user.as_deref()
    }
}

impl ShardState {
    /// Applies [`Operation::Join`](super::command::Operation::Join), or with a user `JoinAs`.
    pub(super) fn join(&mut self, join: Join, user: Option<Box<str>>, rows: &mut dyn Rows) -> Outcome {
        let Join { share: text, client, owner, bound_to, options, limits } = join;
        if bound_to.is_some_and(|(node, epoch)| self.has_ended(node, epoch)) {
            return Outcome::Stale;
        }
        let id = match self.share_ids.get(&text) {
            Some(id) if self.is_member(*id, &client) || self.has_room_for_member(&client) => *id,
            Some(_) => return Outcome::Subscribed(vec![Subscribed::LimitReached]),
            None if !self.has_room_for_share(&text) => return Outcome::Subscribed(vec![Subscribed::LimitReached]),
            None => match Share::new(Common { text, limits, joined: 0 }) {
                Some(share) if self.has_room_for_pattern(&share.filter) => self.add_share(share),
                _ => return Outcome::Subscribed(vec![Subscribed::LimitReached]),
            },
        };
        let Some(share) = self.shares.get_mut(&id) else { return Outcome::Stale };
        if share.members.get(&client).is_some_and(|member| member.owner > owner) {
            return Outcome::Stale;
        }
        share.common.limits = limits;
        share.common.joined += 1;
        let member = Member { owner, joined: share.common.joined, bound_to, options, user };
        rows.put(rows::key(b'g', &[id]), rows::encode(&share.common));
        rows.put(member_key(id, &client), member.encode());
        self.set_member(id, client, Some(member));
        Outcome::Subscribed(vec![Subscribed::Granted { qos: options.qos, awaits_retained: false }])
    }

    fn is_member(&self, id: ShareId, client: &str) -> bool {
        self.shares.get(&id).is_some_and(|share| share.members.contains_key(client))
    }

    fn add_share(&mut self, share: Share) -> ShareId {
        self.header.last_session += 1;
        self.insert_share(self.header.last_session, share);
        self.header.last_session
    }

    /// Adds a share that is new or restored.
    fn insert_share(&mut self, id: ShareId, share: Share) {
        self.subscription_bytes += share_bytes(&share);
        self.share_ids.insert(share.common.text.clone(), id);
        self.shares.insert(id, share);
    }

    /// Adds, replaces or removes a member, and matches messages with the highest QoS of all members.
    fn set_member(&mut self, id: ShareId, client: Box<str>, member: Option<Member>) {
        let Some(share) = self.shares.get_mut(&id) else { return };
        let (before, bytes) = (share.counts.highest(), member_bytes(&client));
        let queued = share.inbox.bytes();
        if let Some(user) = share.user() {
            self.users.update_bytes(user, |bytes| bytes - queued);
        }
        let former = match member {
            Some(member) => {
                self.member_bytes += bytes + member.user_bytes();
                share.counts.add(member.options.qos);
                share.members.insert(client, member)
            }
            None => share.members.remove(&client),
        };
        if let Some(former) = former {
            self.member_bytes -= bytes + former.user_bytes();
            share.counts.remove(former.options.qos);
        }
        if let Some(user) = share.user() {
            self.users.update_bytes(user, |bytes| bytes + queued);
        }
        let (after, filter) = (share.counts.highest(), share.filter.clone());
        if before == after {
            return;
        }
        if let Some(qos) = before {
            self.forget_filter(id, filter.as_str(), qos);
        }
        if let Some(qos) = after {
            // The flag of the message is kept; the leader clears it for members that did not ask for it.
            let options = Options { qos, no_local: false, retain_as_published: true, identifier: None };
            self.match_filter(id, &filter, options);
        }
    }

    /// Applies [`Operation::Leave`](super::command::Operation::Leave).
    pub(super) fn leave_share(&mut self, text: &str, client: &str, owner: OwnerEpoch, rows: &mut dyn Rows) -> Outcome {
        let Some(id) = self.share_ids.get(text).copied() else { return Outcome::Known(false) };
        self.remove_member(id, client, |member| member.owner <= owner, rows)
    }

    /// Applies [`Operation::Dismiss`](super::command::Operation::Dismiss).
    pub(super) fn dismiss(&mut self, id: ShareId, client: &str, joined: u64, rows: &mut dyn Rows) -> Outcome {
        self.remove_member(id, client, |member| member.joined == joined, rows)
    }

    /// Removes a member if it is the one that is meant, and the share with its last one.
    fn remove_member(
        &mut self,
        id: ShareId,
        client: &str,
        is_meant: impl Fn(&Member) -> bool,
        rows: &mut dyn Rows,
    ) -> Outcome {
        let Some(share) = self.shares.get(&id) else { return Outcome::Known(false) };
        if !share.members.get(client).is_some_and(is_meant) {
            return Outcome::Known(false);
        }
        rows.delete(member_key(id, client));
        self.set_member(id, client.into(), None);
        if self.shares.get(&id).is_some_and(|share| share.members.is_empty())
            && let Some(share) = self.shares.remove(&id)
        {
            self.share_ids.remove(&share.common.text);
            self.share_ids.shrink_if_sparse();
            self.subscription_bytes -= share_bytes(&share);
            self.end_inbox(id, share.common.text, share.inbox);
            rows.delete(rows::key(b'g', &[id]));
            rows.delete(rows::key(b'n', &[id]));
            // The leader forgets it.
            self.effects.push(Effect::Ready(id));
        }
        Outcome::Known(true)
    }

    /// Returns whether a member is transient and its node epoch has ended. The sweep removes it.
    pub fn is_gone(&self, member: &Member) -> bool {
        member.bound_to.is_some_and(|(node, epoch)| self.has_ended(node, epoch))
    }

    /// Returns the client ids of the members of a share that are gone.
    pub(super) fn gone_members(&self, id: ShareId) -> impl Iterator<Item = &str> {
        let members = self.shares.get(&id).into_iter().flat_map(|share| &share.members);
        members.filter(|(_, member)| self.is_gone(member)).map(|(client, _)| &**client)
    }

    /// Removes at most `most` members that are gone. Only removals count: `deserted` can have further shares here than on a
    /// replica that has restarted, and both must remove the same members.
    pub(super) fn end_memberships(&mut self, mut most: usize, rows: &mut dyn Rows) {
        while most > 0
            && let Some(id) = self.deserted.first().copied()
        {
            let gone: Vec<Box<str>> = self.gone_members(id).take(most).map(Box::from).collect();
            if gone.len() < most {
                self.deserted.remove(&id);
            }
            most -= gone.len();
            for client in gone {
                self.remove_member(id, &client, |_| true, rows);
            }
        }
    }

    /// Applies [`Operation::AcknowledgeShared`](super::command::Operation::AcknowledgeShared).
    pub(super) fn acknowledge_shared(
        &mut self,
        id: ShareId,
        client: &str,
        sequences: &[InboxSeq],
        rows: &mut dyn Rows,
    ) -> Outcome {
        let Some(share) = self.shares.get_mut(&id) else { return Outcome::Done };
        let mut sequences = sequences.to_vec();
        sequences.sort_unstable();
        let removed = share.inbox.remove(&sequences, |_| true);
        if client.is_empty() {
            // Counted here, because the leader may find a message again before its removal is applied.
            self.effects.push(Effect::Expired(removed.len() as u64));
        }
        self.forget_slots(id, removed, rows);
        Outcome::Done
    }

    /// Returns the inbox of a session or a share, with its limits.
    pub(super) fn inbox_mut(&mut self, id: SessionId) -> Option<(&mut Inbox, Limits)> {
        if let Some(session) = self.sessions.get_mut(&id) {
            return Some((&mut session.inbox, session.profile.limits));
        }
        self.shares.get_mut(&id).map(|share| (&mut share.inbox, share.common.limits))
    }

    /// Restores a row `g`.
    pub(super) fn restore_share(&mut self, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        let unreadable = Unreadable { kind: 'g' };
        let [id] = rows::numbers(key).ok_or_else(|| unreadable.clone())?;
        let share = Share::new(rows::decode(b'g', value)?).ok_or(unreadable)?;
        self.insert_share(id, share);
        Ok(())
    }

    /// Restores a row `j`, after the row `g` of its share.
    pub(super) fn restore_member(&mut self, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        let (share, client) = key.split_at_checked(9).ok_or(Unreadable { kind: 'j' })?;
        let client = std::str::from_utf8(client).map_err(|_| Unreadable { kind: 'j' })?;
        let [id] = rows::numbers(share).ok_or(Unreadable { kind: 'j' })?;
        self.set_member(id, client.into(), Some(Member::decode(value)?));
        Ok(())
    }
}

/// Returns the key of the row that stores a member.
fn member_key(id: ShareId, client: &str) -> rows::Key {
    rows::key_with_text(b'j', &[id], client)
}

/// Returns the bytes that a share is charged besides its route.
fn share_bytes(share: &Share) -> u64 {
    crate::subscriptions::subscription_bytes(&share.common.text)
}
