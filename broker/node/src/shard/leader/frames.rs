//! Handles the frames that nodes send to a shard's leader: queues operations for the next entry, and passes QoS 0 on.

use std::sync::Arc;

use covey_codec::topic::is_shared;
use covey_core::shard::{Claim, End, Enqueue, Operation, Publication, Qos0Receivers, Session, WantRetained};
use covey_types::{NodeEpoch, NodeId};

use super::batch::Waiter;
use super::qos0::Qos0;
use super::routes::Waiting;
use super::timers::due_operation;
use super::wills::withdraw_unanswered;
use super::{Leader, LinkState, Term, drop_link, note_acknowledged, send, send_all};
use crate::membership::FormatLevel;
use crate::publish::message::split_retained_index;
use crate::shard::link::LinkId;
use crate::shard::wire::{Acknowledgement, Flush, FromShard, HeldSession, ToShard};
use crate::window;

impl Leader {
    pub(super) fn on_frame(&self, term: &mut Term, link: LinkId, frame: ToShard) {
        match frame {
            ToShard::Attach { node, epoch, sessions, .. } => {
                if attach(term, link, node, epoch) {
                    for held in sessions {
                        self.open(term, link, held);
                    }
                }
            }
            ToShard::Open(held) => self.open(term, link, held),
            ToShard::Call { id, operation: Operation::Claim(claim) } => self.on_claim(term, link, id, claim),
            ToShard::Call { id, operation: Operation::End(end) } => self.on_end(term, link, id, end),
            ToShard::Call { id, operation } => {
                self.update_readings(term, id, &operation);
                on_call(term, link, id, operation);
            }
            ToShard::Enqueue(enqueue) => on_enqueue(term, link, enqueue),
            ToShard::Publish(enqueue) => {
                let Publication { ref topic, ref publisher, retain, retained_index, expiry, ref body, .. } =
                    enqueue.publication;
                let (publisher, receivers) = (publisher.as_deref(), Qos0Receivers::SubscribedAtQos0);
                self.on_qos0(term, &Qos0 { topic, publisher, retain, retained_index, receivers, expiry, body });
                on_enqueue(term, link, enqueue);
            }
            ToShard::Qos0 { .. } if term.frame_delay.is_too_long() => self.context.on_overrun(),
            ToShard::Qos0 { topic, publisher, retain, receivers, expiry, body } => {
                let (publisher, (body, retained_index)) = (publisher.as_deref(), split_retained_index(&body));
                self.on_qos0(term, &Qos0 { topic: &topic, publisher, retain, retained_index, receivers, expiry, body });
            }
            ToShard::Acknowledge { client, owner, sequences } => {
                self.on_acknowledge(term, Acknowledgement { client, owner, sequences });
            }
            ToShard::Unsent { client, owner, first } => {
                term.deliveries.take_back(&client, owner, first, &self.replica.state.lock());
            }
            ToShard::Flushed(flush) => self.on_flushed(term, &flush),
            ToShard::Throttle(is_on) => {
                if let Some(state) = term.links.get(&link) {
                    state.pool.set_throttled(is_on);
                }
            }
            ToShard::OpenMember(held) => {
                let Some(LinkState { pool, .. }) = term.links.get(&link) else { return };
                term.shares.open(link, pool, held, &self.replica.state.lock());
            }
            ToShard::CloseMember { share, client, owner } => {
                term.shares.close(&share, &client, owner, &self.replica.state.lock());
            }
        }
    }

    /// Begins the readings of retained messages again, or ends them, before a SUBSCRIBE or an UNSUBSCRIBE is in the log.
    fn update_readings(&self, term: &mut Term, id: u64, operation: &Operation) {
        // A change of a connection that has lost its session is never applied, so it must not be noted.
        let is_held = |client: &str, owner| self.replica.state.lock().session_held_by(client, owner).is_some();
        match operation {
            Operation::Subscribe { client, owner, subscriptions } => {
                let always = subscriptions.iter().filter(|wanted| wanted.retained == WantRetained::Always);
                let asked = always.map(|wanted| &*wanted.filter).filter(|filter| !is_shared(filter));
                if is_held(client, *owner) {
                    term.readings.changes.on_subscribe(*owner, asked.clone());
                }
                for filter in asked {
                    term.readings.ask(client, *owner, filter, id);
                }
            }
            Operation::Unsubscribe { client, owner, filters } => {
                if is_held(client, *owner) {
                    term.readings.changes.on_unsubscribe(*owner, filters);
                }
                term.readings.end(client, *owner, filters);
            }
            _ => {}
        }
    }

    /// Queues a claim, or refuses it if there is no room for its session or its will.
    fn on_claim(&self, term: &mut Term, link: LinkId, id: u64, claim: Claim) {
        let (room, filter_bytes, due) = {
            let state = self.replica.state.lock();
            let session = state.session_of(&claim.client).map(|(_, session)| session);
            let room = self.admit_claim(term, &state, &claim, session.map(|session| &session.profile));
            if room.is_some() {
                withdraw_unanswered(term, &state, &claim);
            }
            let due = session.and_then(|session| due_operation(session, term.batch.time()));
            (room, session.map_or(0, Session::filter_bytes), due)
        };
        if room.is_none() && self.format_level.is_at_least(FormatLevel::ORDERED_CLAIMS) {
            // A later leader may have applied the same claim, so the refusal has to be committed.
            let withdraw = Operation::Withdraw { holder: claim.holder(), client: claim.client };
            return term.batch.push(withdraw, Waiter::Refused { link, id });
        }
        // The claim would replace a will that is due and that the timers have not reached yet.
        if let Some(due) = due {
            term.batch.push(due, Waiter::None);
        }
        let waiter = match &claim.will {
            Some(will) => {
                let (client, will_topic) = (claim.client.clone(), will.topic.clone());
                Waiter::Claim { link, id, client, will_topic, room: room.unwrap_or_default() }
            }
            None => Waiter::Call { link, id },
        };
        // The outcome has all filters of the session.
        term.batch.push_with_outcome(Operation::Claim(claim), waiter, filter_bytes);
    }

    /// Queues the end of a connection. That of a transient session without a will is not worth a commit of its own: it only frees
    /// the client id, and a later claim follows it in the log.
    fn on_end(&self, term: &mut Term, link: LinkId, id: u64, end: End) {
        let is_unobserved = {
            let state = self.replica.state.lock();
            term.deliveries.stop(&end.client, end.owner, &state);
            let profile = state.session_of(&end.client).map(|(_, session)| &session.profile);
            profile.is_some_and(|profile| profile.owner == end.owner && !profile.durable && profile.will.is_none())
        };
        if is_unobserved {
            return term.batch.defer(Operation::End(end), Waiter::Call { link, id });
        }
        term.batch.push(Operation::End(end), Waiter::Call { link, id });
    }

    /// Notes acknowledgements, which are committed later, and continues the deliveries.
    fn on_acknowledge(&self, term: &mut Term, Acknowledgement { client, owner, sequences }: Acknowledgement) {
        let output = {
            let state = self.replica.state.lock();
            let reading = term.readings.is_reading(&client).then(|| state.session_of(&client)).flatten();
            let output = term.deliveries.acknowledge(client, owner, sequences, &state);
            // A reading waits until its last slice is sent, or until the inbox has room. So the commit must not wait for another operation.
            if let Some((id, _)) = reading {
                self.wake_readings(term, &state, id);
                let now = tokio::time::Instant::now();
                term.acknowledge_at = Some(term.acknowledge_at.map_or(now, |at| at.min(now)));
            }
            output
        };
        note_acknowledged(term);
        send_all(term, output);
    }

    /// Continues the deliveries of a session or a share that have waited for a flush.
    fn on_flushed(&self, term: &mut Term, flush: &Flush) {
        term.shares.on_flushed(flush);
        let output = {
            let state = self.replica.state.lock();
            let output = term.deliveries.on_flushed(flush, &state);
            if term.readings.is_reading(&flush.client) {
                self.wake_readings(term, &state, flush.inbox);
            }
            output
        };
        note_acknowledged(term);
        send_all(term, output);
    }

    /// Starts deliveries to a session's holder.
    fn open(&self, term: &mut Term, link: LinkId, held: HeldSession) {
        let Some(LinkState { pool, .. }) = term.links.get(&link) else { return };
        let (client, owner) = (held.client.clone(), held.owner);
        let (awaiting, output) = {
            let state = self.replica.state.lock();
            (state.awaiting(&client, owner), term.deliveries.open(link, pool, held, &state))
        };
        // Retained messages that an earlier leader or connection did not deliver.
        if !awaiting.is_empty() {
            term.routes.wait(Waiting { owner, filters: awaiting.clone(), answer: None, retained: (client, awaiting) });
        }
        note_acknowledged(term);
        send_all(term, output);
    }
}

/// Makes a link the only one of its node and epoch, and answers `Attach`. Returns `false` if the link is closed.
fn attach(term: &mut Term, link: LinkId, node: NodeId, epoch: NodeEpoch) -> bool {
    let Some(state) = term.links.get_mut(&link) else { return false };
    state.node = Some((node, epoch));
    // The node repeats on the new link what has no answer. A late frame of the former one could undo a later operation.
    let former = term.links.iter().filter(|(other, state)| **other != link && state.node == Some((node, epoch)));
    for former in former.map(|(other, _)| *other).collect::<Vec<_>>() {
        drop_link(term, former);
    }
    send(term, link, FromShard::Attached);
    true
}

/// Queues an operation for the log, with the receiver of its outcome.
fn on_call(term: &mut Term, link: LinkId, id: u64, operation: Operation) {
    let waiter = match &operation {
        Operation::Subscribe { client, owner, subscriptions } => Waiter::Subscribe {
            link,
            id,
            client: client.clone(),
            owner: *owner,
            filters: subscriptions.iter().map(|wanted| wanted.filter.clone()).collect(),
        },
        Operation::Unsubscribe { client, owner, .. } | Operation::Leave { client, owner, .. } => {
            Waiter::Subscribe { link, id, client: client.clone(), owner: *owner, filters: Vec::new() }
        }
        Operation::Join(join) | Operation::JoinAs(join, _) => {
            Waiter::Join { link, id, client: join.client.clone(), owner: join.owner, share: join.share.clone() }
        }
        Operation::AcknowledgeShared { share, client, sequences } => {
            term.shares.acknowledge(*share, client, sequences);
            let charge = |state: &LinkState| Arc::new(state.share_window.charge(window::member_size("", client)));
            Waiter::Acknowledged { link, id, _charge: term.links.get(&link).map(charge) }
        }
        _ => Waiter::Call { link, id },
    };
    term.batch.push(operation, waiter);
}

fn on_enqueue(term: &mut Term, link: LinkId, enqueue: Enqueue) {
    let waiter = Waiter::Enqueue { link, number: enqueue.sender.number };
    term.batch.push(Operation::Enqueue(enqueue), waiter);
}
