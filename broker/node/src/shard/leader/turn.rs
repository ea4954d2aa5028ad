//! One turn of the leader: it handles what has woken it and the frames that wait, and then sends and proposes what that has made possible.

use std::time::Duration;

use covey_core::shard::{Effect, Operation, Slot};
use covey_types::Knob;
use futures::FutureExt as _;
use tokio::time::Instant;

use super::batch::{Completed, MAX_OPERATIONS, Waiter};
use super::bodies::{Wait, charge_texts, item};
use super::expiry::drop_from_share;
use super::loads::{Consumer, Loaded};
use super::retained::Slice;
use super::routes::Step;
use super::sent::Sent;
use super::wills::Progress;
use super::{Leader, Term, audit, note_acknowledged, send, send_all};
use crate::shard::link::Inbound;
use crate::shard::wire::FromShard;
use crate::turn::TURN;

/// Pause before a message is read again for which its link had no room. A fast link takes a full window in this time.
const RESUME_DELAY: Duration = Duration::from_millis(5);
/// Most frames that a turn takes besides its input.
const FRAMES_PER_TURN: Knob = Knob::new(1024, 1);

/// The event that begins a turn of the leader.
pub(super) enum Input {
    Inbound(Inbound),
    Effects(Vec<Effect>),
    Completed(Completed),
    Step(Step),
    Slice(Slice),
    /// Former leaders have read no retained message with a higher index.
    Inherited(u64),
    Loaded(Consumer, Loaded),
    Will(Progress),
    Audit(Option<audit::Doubtful>),
    /// Members or their epochs may have changed.
    Members,
    /// A second has passed.
    Tick,
    /// The collected acknowledgements get an entry of their own.
    AcknowledgementsDue,
    /// Postponed work continues.
    Resume,
    /// The time is over in which nodes report what their members of shares have.
    ReportsEnd,
}

impl Leader {
    /// Yields if few frames wait, so that the frames of other ready connections join the same entry. tokio runs a woken task
    /// next, so the first connection would get an entry of its own (docs/adr/0054-order-of-tasks.md).
    pub(super) async fn gather_frames(&self, input: &Input) {
        if matches!(input, Input::Inbound(_)) && self.inbound.len() < MAX_OPERATIONS.get() {
            tokio::task::yield_now().await;
        }
    }

    /// Does one turn. Returns `false` if the term has to end.
    pub(super) fn take_turn(&mut self, term: &mut Term, input: Input) -> bool {
        term.deliveries.advance(term.batch.time());
        let partner = self.partner_of(term, &input);
        if !std::iter::once(input).chain(partner).all(|input| self.on_input(term, input)) {
            return false;
        }
        // The batch grows with the load. A QoS 0 message is matched here, and can match thousands of filters.
        let began = Instant::now();
        for _ in 0..FRAMES_PER_TURN.get() {
            let Ok(inbound) = self.inbound.try_recv() else { break };
            self.on_inbound(term, inbound);
            if began.elapsed() >= TURN {
                break;
            }
        }
        term.frame_delay.note_turn(self.inbound.len(), began);
        self.finish_turn(term);
        true
    }

    /// An applied entry sends its effects and its outcomes. Returns the second of them if it is ready, so that both take one turn.
    fn partner_of(&mut self, term: &mut Term, input: &Input) -> Option<Input> {
        match input {
            Input::Effects(_) => term.batch.next().now_or_never().map(Input::Completed),
            Input::Completed(_) => self.effects.try_recv().ok().map(Input::Effects),
            _ => None,
        }
    }

    fn on_input(&self, term: &mut Term, input: Input) -> bool {
        match input {
            Input::Inbound(inbound) => self.on_inbound(term, inbound),
            Input::Effects(effects) => self.on_effects(term, effects),
            Input::Completed(completed) => return self.on_completed(term, completed),
            Input::Step(step) => return self.on_step(term, step),
            Input::Slice(slice) => self.on_slice_read(term, slice),
            Input::Inherited(index) => self.on_inherited(term, index),
            Input::Loaded(consumer, loaded) => self.on_loaded(term, consumer, &loaded),
            Input::Will(progress) => self.on_will(term, progress),
            Input::Audit(answer) => audit::on_answer(term, answer),
            Input::Members => self.watch_nodes(term),
            Input::Tick => {
                self.watch_timers(term);
                self.watch_nodes(term);
                self.ask_about_members(term);
                report_waiting(term);
                return !self.is_stuck(term);
            }
            Input::AcknowledgementsDue => term.batch.ask_for_round(),
            Input::Resume => self.resume_deliveries(term),
            Input::ReportsEnd => term.shares.end_reports(&self.replica.state.lock()),
        }
        true
    }

    /// Does what the handled input has made possible.
    fn finish_turn(&self, term: &mut Term) {
        self.advance(term);
        self.hand_out(term, &Loaded::default());
        self.start_loads(term);
        match term.deliveries.take_expired() {
            0 => {}
            count => self.context.on_expired(count),
        }
        let has_postponed = term.deliveries.has_postponed()
            || term.shares.has_postponed()
            || !term.held.is_empty()
            || term.routes.has_postponed();
        if term.resume_at.is_none() && has_postponed {
            term.resume_at = Some(Instant::now() + RESUME_DELAY);
        }
        self.update_level(term);
        self.update_limits(term);
        self.update_user_quota(term);
        term.batch.propose(&term.pipeline, &self.replica.state, || {
            term.acknowledge_at = None;
            let collected = term.deliveries.take_acknowledged();
            collected.map(|(client, owner, ranges)| Operation::Acknowledge { client, owner, ranges }).collect()
        });
    }

    fn resume_deliveries(&self, term: &mut Term) {
        term.resume_at = None;
        term.shares.resume();
        let output = term.deliveries.resume(&self.replica.state.lock());
        note_acknowledged(term);
        send_all(term, output);
        self.release_copies(term);
    }

    /// Gives messages of shares to members with room, as far as their bodies are in `loaded` or in the cache.
    pub(super) fn hand_out(&self, term: &mut Term, loaded: &Loaded) {
        while term.shares.is_due() {
            let now = term.batch.time();
            let handed = {
                let state = self.replica.state.lock();
                // Another member gets nothing that has expired.
                let read = |link, sequence, slot: &Slot, dup, texts| {
                    let window = &term.links.get(&link).ok_or(Wait::Retry)?.share_window;
                    let sent = if dup { Sent::Perhaps } else { Sent::No };
                    let found = item(sequence, slot, sent, now, &state, loaded, window)?;
                    Ok(found.map(|item| charge_texts(item, texts, window)))
                };
                term.shares.hand_out(&state, read)
            };
            for (share, sequences) in handed.expired {
                term.batch.push(drop_from_share(share, sequences), Waiter::None);
            }
            send_all(term, handed.output);
        }
    }
}

/// Tells the nodes whose operations wait in the batch that their links work. They would open new ones and send everything again.
fn report_waiting(term: &mut Term) {
    for link in term.batch.waiting_links() {
        send(term, link, FromShard::STILL_WAITING);
    }
}
