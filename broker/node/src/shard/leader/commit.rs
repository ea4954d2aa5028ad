//! Handles committed entries: answers to nodes, effects of the state machine, and steps of the routes.

use std::time::Duration;

use covey_codec::topic::split_shared;
use covey_core::shard::{Effect, Outcome, Subscribed};
use covey_types::OwnerEpoch;
use tracing::info;

use super::batch::{Completed, Waiter};
use super::routes::{Step, Waiting};
use super::wills::withdraw;
use super::{Leader, Term, note_acknowledged, send, send_all};
use crate::shard::wire::FromShard;

impl Leader {
    /// Answers the operations of an entry. Returns `false` if the entry was not committed, or if
    /// that is unknown.
    pub(super) fn on_completed(&self, term: &mut Term, completed: Completed) -> bool {
        let Some(outcomes) = completed else {
            let (shard, term) = (self.shard.get(), term.number);
            info!(shard, term, "an entry failed: no majority answered in time, or the leader changed; nodes resend");
            return false;
        };
        for (waiter, outcome) in outcomes {
            match waiter {
                Waiter::None => {}
                Waiter::Call { link, id } | Waiter::Acknowledged { link, id, .. } => {
                    send(term, link, FromShard::Answer { id, outcome });
                }
                Waiter::Enqueue { link, number } => send(term, link, FromShard::Enqueued { number, outcome }),
                Waiter::Subscribe { link, id, client, owner, filters } => {
                    if matches!(outcome, Outcome::Subscribed(_) | Outcome::Unsubscribed(_)) {
                        term.readings.changes.on_applied(owner);
                    }
                    let awaited = awaited(term, &client, owner, &filters, &outcome);
                    let (answer, retained) = (Some((link, id, outcome)), (client, awaited));
                    term.routes.wait(Waiting { owner, filters, answer, retained });
                }
                Waiter::Join { link, id, client, owner, share } => {
                    // A later connection of the client may have overtaken the `Join`.
                    term.shares.on_join(&share, &client, &self.replica.state.lock());
                    let filters = split_shared(&share).map(|(_, filter)| filter.into()).into_iter().collect();
                    let (answer, retained) = (Some((link, id, outcome)), (client, Vec::new()));
                    term.routes.wait(Waiting { owner, filters, answer, retained });
                }
                Waiter::Claim { link, id, client, will_topic, room } => {
                    term.limits.wills.settle(room);
                    // The effects of this entry may not have arrived yet.
                    self.publish_wills(term);
                    // The task of an overdue CONNECT may not have run since, and would still accept its answer.
                    let overdue = term.wills.take_overdue(&will_topic);
                    withdraw(term, overdue);
                    let answer = term.wills.hold(&will_topic, client, (link, FromShard::Answer { id, outcome }));
                    send_all(term, answer.into_iter().collect());
                }
                Waiter::Refused { link, id } => {
                    send(term, link, FromShard::Answer { id, outcome: Outcome::Known(false) });
                }
                Waiter::Retained(rest, size, _) => self.on_slice_committed(term, *rest, size, &outcome),
                Waiter::DueSessions => self.continue_due_sessions(term),
            }
        }
        self.continue_sweep(term);
        true
    }

    /// Publishes changed routes and releases what waited for confirmed ones.
    pub(super) fn advance(&self, term: &mut Term) {
        // One lock for all: a subscription that is applied in between has no confirmed route, and its reading must not begin.
        let state = self.replica.state.lock();
        term.routes.publish(&state);
        for waiting in term.routes.ready(&state) {
            if let Some((link, id, outcome)) = waiting.answer {
                send(term, link, FromShard::Answer { id, outcome });
            }
            let (client, filters) = waiting.retained;
            self.begin_readings(term, &state, &client, waiting.owner, filters);
        }
    }

    /// Handles a step of the routes. Returns `false` if meta knows a later leader.
    pub(super) fn on_step(&self, term: &mut Term, step: Step) -> bool {
        if matches!(step, Step::Refused) {
            info!(shard = self.shard.get(), term = term.number, "meta knows a later leader of the shard; nodes resend");
            return false;
        }
        let fenced = matches!(step, Step::Fenced);
        term.routes.on_step(step, &self.replica.state.lock());
        if fenced {
            term.shares.await_reports();
            let early: Vec<_> =
                term.links.iter_mut().map(|(link, state)| (*link, std::mem::take(&mut state.early))).collect();
            for (link, frames) in early {
                for (frame, _charge) in frames {
                    self.on_frame(term, link, frame);
                }
            }
            self.watch_nodes(term);
            self.watch_timers(term);
        }
        true
    }

    /// Handles the effects of applied entries.
    pub(super) fn on_effects(&self, term: &mut Term, mut effects: Vec<Effect>) {
        // All of them are applied, so one look at an inbox finds all its new messages.
        effects.dedup_by(|one, other| matches!(one, Effect::Ready(_)) && one == other);
        let (mut output, mut has_will) = (Vec::new(), false);
        {
            let state = self.replica.state.lock();
            for effect in effects {
                match effect {
                    Effect::Ready(id) => {
                        term.shares.touch(id);
                        output.extend(term.deliveries.pump(id, &state));
                        self.wake_readings(term, &state, id);
                        term.expiry.note(id, &state, &term.shares);
                    }
                    Effect::Route(filter) => term.routes.touch(filter, &state),
                    Effect::Lost { id, client, owner, holder } => {
                        term.deliveries.close(id, &client, owner);
                        term.routes.close(owner);
                        term.readings.close(&client, owner);
                        term.held.close(id, owner);
                        term.expiry.note(id, &state, &term.shares);
                        let links =
                            term.links.iter().filter(|(_, state)| state.node == Some((holder.node, holder.epoch)));
                        output
                            .extend(links.map(|(link, _)| (*link, FromShard::Lost { client: client.clone(), owner })));
                    }
                    Effect::Will(_) => has_will = true,
                    Effect::Missed(count) => self.context.on_missed(count),
                    Effect::Expired(count) => self.context.on_expired(count),
                    Effect::Discarded(owner, count) => self.context.on_discarded(&owner, count),
                    Effect::Returned(offline) => self.context.on_returned(Duration::from_millis(offline)),
                }
            }
        }
        note_acknowledged(term);
        if has_will {
            self.publish_wills(term);
        }
        send_all(term, output);
    }
}

/// Returns the subscriptions of a committed SUBSCRIBE that await retained messages. Those that were refused await none.
fn awaited(term: &mut Term, client: &str, owner: OwnerEpoch, filters: &[Box<str>], outcome: &Outcome) -> Vec<Box<str>> {
    let Outcome::Subscribed(results) = outcome else {
        term.readings.end(client, owner, filters);
        return Vec::new();
    };
    let mut awaited = Vec::new();
    for (filter, result) in filters.iter().zip(results) {
        match result {
            Subscribed::Granted { awaits_retained: true, .. } => awaited.push(filter.clone()),
            Subscribed::Granted { .. } => {}
            Subscribed::LimitReached => term.readings.end(client, owner, [filter]),
        }
    }
    awaited
}
