//! Checks whether the members of shares still have their subscription.
//!
//! A member's session is in another shard. If it expires, or ends while that shard cannot be reached, the share is
//! not told. So the leader asks from time to time about each member that has no connection.

use std::collections::VecDeque;
use std::time::Duration;

use covey_core::shard::{Operation, ShareId};
use covey_mqtt::budget::Budget;
use covey_types::Knob;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::batch::Waiter;
use super::{Leader, Term};
use crate::window::window;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_mins(1);
/// Time before the first round of a term: until then the nodes have told which members are connected.
const FIRST: Duration = Duration::from_secs(5);
/// Most questions at once. Each is an operation in the log of the session's shard; those that arrive together share an entry.
const QUESTIONS: Knob = Knob::new(1000, 1);

/// A member without a connection: the share, the client id, and the number of its SUBSCRIBE.
pub(super) type Doubtful = (ShareId, Box<str>, u64);

/// Rounds of questions about members.
pub(super) struct Audit {
    /// Members that are to be asked about in this round.
    queue: VecDeque<Doubtful>,
    /// When the next round begins.
    next: Instant,
    /// Questions in progress; each resolves to the member if its session has no subscription any more.
    questions: FuturesUnordered<BoxFuture<'static, Option<Doubtful>>>,
    /// Counts their texts. That of a share can have 65,535 bytes.
    window: Budget,
}

impl Audit {
    pub(super) fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            next: Instant::now() + FIRST,
            questions: FuturesUnordered::new(),
            window: window(),
        }
    }

    /// Returns the answer to a question; `None` if there is none in progress.
    pub(super) async fn answer(&mut self) -> Option<Option<Doubtful>> {
        self.questions.next().await
    }
}

impl Leader {
    /// Asks about some members. Called once a second.
    pub(super) fn ask_about_members(&self, term: &mut Term) {
        let state = self.replica.state.lock();
        let audit = &mut term.audit;
        if audit.queue.is_empty() && audit.next <= Instant::now() {
            audit.next = Instant::now() + INTERVAL;
            let members = state.shares().flat_map(|(id, share)| share.members.iter().map(move |member| (id, member)));
            // The node of a transient session, or its end, ends the membership.
            let doubtful = members
                .filter(|(id, (client, member))| member.bound_to.is_none() && !term.shares.is_connected(*id, client));
            audit.queue = doubtful.map(|(id, (client, member))| (id, client.clone(), member.joined)).collect();
        }
        for _ in audit.questions.len()..QUESTIONS.get() {
            let Some((id, client, joined)) = audit.queue.pop_front_if(|_| !audit.window.is_exceeded()) else { return };
            let Some(share) = state.share(id) else { continue };
            let answer = self.context.has_subscription(client.clone(), share.text().into());
            let charge = audit.window.charge(client.len() + share.text().len());
            audit.questions.push(Box::pin(async move {
                let _charge = charge;
                (answer.await == Some(false)).then_some((id, client, joined))
            }));
        }
    }
}

/// Removes a member whose session has no subscription any more.
pub(super) fn on_answer(term: &mut Term, answer: Option<Doubtful>) {
    if let Some((share, client, joined)) = answer {
        term.batch.push(Operation::Dismiss { share, client, joined }, Waiter::None);
    }
}
