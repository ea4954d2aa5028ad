//! One stream of append requests to one peer, with a window of unanswered requests.
//!
//! A group that serves no reads does not send the requests that only carry the commit index, which halves its messages at a low rate.
//! It also advances that index in steps, so that a follower applies many entries at a time (docs/adr/0052-steps.md).
//!
//! openraft's input reads the log, and a purge waits for that. The connection may hold the stream long after openraft has abandoned
//! it. So the input belongs to the window and is dropped with it, even if the rest of the stream is still held. A stream that
//! openraft only closes stays until its answers end, so a read must also finish while the connection takes no request.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use covey_contract::proto;
use covey_supervise::sleep_period;
use covey_types::Knob;
use futures::stream::{BoxStream, Peekable};
use futures::{FutureExt as _, Stream, StreamExt};
use openraft::errors::{RPCError, Timeout};
use openraft::raft::AppendResult;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::super::raft::{Append, LogId, Types, command_len, encode_append};
use super::client::{failed, read_appended};
use super::transfer_time;

/// Most unanswered requests of one stream.
const WINDOW: Knob = Knob::new(16, 4);
/// Bytes of their commands from which on no further request is sent. One entry can be as large as the largest packet.
const WINDOW_BYTES: usize = 16 << 20;

/// Time, and bytes of commands, after which the requests of a group without reads carry a newer commit index.
const COMMIT_STEP: Duration = Duration::from_millis(50);
const COMMIT_STEP_BYTES: usize = 128 << 10;

/// Time without an answer after which a read of the log is finished. The heartbeats of the group may wait for that.
const READ_CHECK: Duration = Duration::from_millis(200);
/// Interval at which the receiving direction of an idle stream looks whether a request was sent.
const IDLE_CHECK: Duration = Duration::from_secs(1);

/// An answer of the follower, or the error that ends the stream.
pub(super) type Appended = Result<AppendResult<Types>, RPCError<Types>>;

/// An unanswered request.
struct Sent {
    /// Time at which it was sent.
    at: Instant,
    /// Bytes of its commands.
    bytes: usize,
}

/// State that both directions of a stream share.
#[derive(Default)]
struct State {
    /// A boxed stream in a type of its own, because the compiler cannot prove a bare one to be `Send` across the call.
    /// `None` when the window is closed.
    input: Option<Peekable<BoxStream<'static, Append>>>,
    /// Sent requests without an answer, oldest first.
    unanswered: VecDeque<Sent>,
    /// Wakes the sending direction.
    waker: Option<Waker>,
}

impl State {
    fn is_full(&self) -> bool {
        self.unanswered.len() >= WINDOW.get()
            || self.unanswered.iter().map(|sent| sent.bytes).sum::<usize>() >= WINDOW_BYTES
    }
}

/// Window of one stream, shared by both directions.
#[derive(Default)]
pub(super) struct Window {
    state: Mutex<State>,
}

impl Window {
    pub(super) fn new<S>(input: S) -> Arc<Self>
    where
        S: Stream<Item = Append> + Send + 'static,
    {
        Arc::new(Self { state: Mutex::new(State { input: Some(input.boxed().peekable()), ..State::default() }) })
    }

    /// Changes the state and wakes the sending direction.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let waker = {
            let mut state = self.state.lock();
            change(&mut state);
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Removes the oldest request, which was answered.
    fn answered(&self) {
        self.change(|state| {
            state.unanswered.pop_front();
            // The next one has waited behind it.
            state.unanswered.iter_mut().take(1).for_each(|next| next.at = Instant::now());
        });
    }

    /// Returns the time that the oldest request has waited beyond its [`transfer_time`]; `None` if there is none.
    fn oldest(&self) -> Option<Duration> {
        self.state.lock().unanswered.front().map(|sent| sent.at.elapsed().saturating_sub(transfer_time(sent.bytes)))
    }

    /// Polls the input in place of the sending direction, which the connection does not poll while the link is full. The input keeps the request.
    fn finish_read(&self) {
        // `change` wakes the sending direction, whose next poll gives the input its waker back.
        self.change(|state| {
            if !state.is_full()
                && let Some(input) = &mut state.input
            {
                Pin::new(input).peek().now_or_never();
            }
        });
    }

    /// Closes the window: the stream ends even if its input would continue.
    fn close(&self) {
        let mut input = None;
        self.change(|state| input = state.input.take());
        // Dropped after the lock is released: it may wake a task that takes the lock.
        drop(input);
    }
}

/// Closes the window when openraft drops the stream.
pub(super) struct Closing(Arc<Window>);

impl Closing {
    pub(super) fn new(window: Arc<Window>) -> Self {
        Self(window)
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The stream of encoded requests. Pending while the window is full; ends with the input, or when the window is
/// closed.
pub(super) struct Outgoing {
    window: Arc<Window>,
    /// A request without payload, as a template.
    empty: proto::RaftRequest,
    /// Whether requests that only carry the commit index are sent.
    sends_commits: bool,
    /// `None` before the first request, which finds out where the follower's log ends, with or without entries.
    step: Option<CommitStep>,
}

/// Requests with the same commit index.
struct CommitStep {
    commit: Option<LogId>,
    began: Instant,
    /// Bytes of their commands.
    bytes: usize,
}

impl Outgoing {
    pub(super) fn new(window: Arc<Window>, empty: proto::RaftRequest, sends_commits: bool) -> Self {
        Self { window, empty, sends_commits, step: None }
    }

    /// Returns the commit index for a request with these bytes of commands. An older one than `newest` only delays the follower's apply.
    fn commit_for(&mut self, newest: Option<LogId>, bytes: usize) -> Option<LogId> {
        self.step.take_if(|step| {
            self.sends_commits || step.bytes >= COMMIT_STEP_BYTES || step.began.elapsed() >= COMMIT_STEP
        });
        let step = self.step.get_or_insert_with(|| CommitStep { commit: newest, began: Instant::now(), bytes: 0 });
        step.bytes += bytes;
        step.commit
    }
}

impl Stream for Outgoing {
    type Item = proto::RaftRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let (mut request, bytes) = {
            let mut state = this.window.state.lock();
            state.waker = Some(context.waker().clone());
            let full = state.is_full();
            let Some(input) = &mut state.input else { return Poll::Ready(None) };
            if full {
                return Poll::Pending;
            }
            let request = loop {
                match ready!(input.poll_next_unpin(context)) {
                    Some(request) if request.entries.is_empty() && this.step.is_some() && !this.sends_commits => {}
                    Some(request) => break request,
                    None => return Poll::Ready(None),
                }
            };
            let bytes = request.entries.iter().map(command_len).sum();
            state.unanswered.push_back(Sent { at: Instant::now(), bytes });
            (request, bytes)
        };
        request.leader_commit = this.commit_for(request.leader_commit, bytes);
        match encode_append(&request) {
            Ok(payload) => Poll::Ready(Some(proto::RaftRequest { payload, ..this.empty.clone() })),
            Err(error) => {
                tracing::error!(%error, "failed to encode log entries");
                Poll::Ready(None)
            }
        }
    }
}

/// Returns the stream of answers. It ends with an error when the oldest request is unanswered for too long; an idle
/// stream may stay open.
pub(super) fn incoming<S>(replies: S, window: Closing, overdue: Timeout<Types>) -> BoxStream<'static, Appended>
where
    S: Stream<Item = Result<proto::RaftReply, Status>> + Send + Unpin + 'static,
{
    let state = Some((replies, window, overdue));
    futures::stream::unfold(state, |state| async move {
        let (mut replies, closing, overdue) = state?;
        let window = &closing.0;
        let result = loop {
            let awaits_answer = window.oldest().is_some();
            let check = if awaits_answer { Instant::now() + READ_CHECK } else { sleep_period(IDLE_CHECK).deadline() };
            match timeout_at(check, replies.next()).await {
                Ok(Some(Ok(reply))) => {
                    window.answered();
                    break read_appended(&reply);
                }
                Ok(Some(Err(status))) => break Err(failed(&status)),
                Ok(None) => return None,
                Err(_) if window.oldest().is_some_and(|oldest| oldest >= overdue.timeout) => {
                    break Err(overdue.clone().into());
                }
                Err(_) if window.oldest().is_some() => window.finish_read(),
                Err(_) => (),
            }
        };
        let more = matches!(&result, Ok(Ok(_)));
        Some((result, more.then_some((replies, closing, overdue))))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use covey_types::NodeId;
    use openraft::network::RPCTypes;
    use openraft::{EntryPayload, Vote};
    use tokio::sync::mpsc;
    use tokio::time::timeout;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::super::super::raft::{Command, LeaderId, decode_append, encode};
    use super::super::wire::StreamReply;
    use super::*;

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 1, node_id: NodeId::new(1) }, index)
    }

    /// Returns a request with one entry, or with none, which only carries the commit index.
    fn request(prev: u64, entry: Option<u64>) -> Append {
        Append {
            vote: Vote::new_committed(1, NodeId::new(1)),
            prev_log_id: Some(id(prev)),
            entries: entry
                .map(|index| openraft::Entry { log_id: id(index), payload: EntryPayload::Blank })
                .into_iter()
                .collect(),
            leader_commit: None,
        }
    }

    struct Line {
        requests: mpsc::UnboundedSender<Append>,
        outgoing: Outgoing,
        replies: mpsc::UnboundedSender<Result<proto::RaftReply, Status>>,
        incoming: BoxStream<'static, Appended>,
    }

    fn line() -> Line {
        let (requests, input) = mpsc::unbounded_channel();
        let (replies, answers) = mpsc::unbounded_channel();
        let window = Window::new(UnboundedReceiverStream::new(input));
        let outgoing = Outgoing::new(Arc::clone(&window), proto::RaftRequest::default(), true);
        let [id, target] = [1, 2].map(NodeId::new);
        let overdue = Timeout { action: RPCTypes::AppendEntries, id, target, timeout: Duration::from_secs(5) };
        let incoming = incoming(UnboundedReceiverStream::new(answers), Closing::new(window), overdue);
        Line { requests, outgoing, replies, incoming }
    }

    impl Line {
        fn sent(&mut self, request: Append) {
            self.requests.send(request).unwrap();
            assert!(self.outgoing.next().now_or_never().flatten().is_some(), "the request was not sent");
        }

        fn reply(&self, end: u64) {
            let result: StreamReply = Ok(Some(id(end)));
            let reply = proto::RaftReply { payload: encode(&result).unwrap(), error: String::new() };
            self.replies.send(Ok(reply)).unwrap();
        }

        fn answer(&mut self) -> Option<LogId> {
            self.incoming.next().now_or_never().flatten().and_then(|result| result.unwrap().unwrap())
        }
    }

    #[tokio::test]
    async fn a_group_without_reads_sends_its_first_request_and_then_only_entries() {
        let mut line = line();
        line.outgoing.sends_commits = false;
        line.sent(request(4, None));
        line.sent(request(4, Some(5)));
        line.requests.send(request(5, None)).unwrap();
        assert!(line.outgoing.next().now_or_never().is_none());
        for end in [4, 5] {
            line.reply(end);
            assert_eq!(line.answer(), Some(id(end)));
        }
    }

    #[tokio::test]
    async fn answers_to_entries_are_handed_over_one_by_one() {
        let mut line = line();
        line.sent(request(4, Some(5)));
        line.sent(request(5, Some(6)));
        line.reply(5);
        assert_eq!(line.answer(), Some(id(5)));
        line.reply(6);
        assert_eq!(line.answer(), Some(id(6)));
    }

    #[tokio::test]
    async fn the_input_ends_with_the_stream_of_answers_though_the_connection_holds_the_rest() {
        let mut line = line();
        line.sent(request(4, Some(5)));
        assert!(line.outgoing.next().now_or_never().is_none(), "there are no entries yet");
        drop(line.incoming);
        assert!(line.requests.is_closed(), "the input is dropped without another poll");
        assert!(matches!(line.outgoing.next().now_or_never(), Some(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_of_the_log_finishes_while_the_connection_takes_no_request() {
        let (mut line, log) = (line(), Arc::new(tokio::sync::Mutex::new(())));
        line.sent(request(4, Some(5)));
        let reader = Arc::clone(&log).lock_owned().await;
        let read = async move {
            tokio::time::sleep(Duration::from_millis(5)).await;
            drop(reader);
            request(5, Some(6))
        };
        line.outgoing.window.state.lock().input = Some(read.into_stream().boxed().peekable());
        assert!(line.outgoing.next().now_or_never().is_none());
        assert!(timeout(2 * READ_CHECK, line.incoming.next()).await.is_err());
        assert!(log.try_lock().is_ok(), "a purge would wait");
        assert_eq!(decode_append(&line.outgoing.next().await.unwrap().payload).unwrap().prev_log_id, Some(id(5)));
    }

    #[tokio::test]
    async fn the_input_ends_with_a_refusal() {
        let mut line = line();
        line.sent(request(4, Some(5)));
        line.replies.send(Err(Status::unavailable("gone"))).unwrap();
        assert!(line.incoming.next().await.unwrap().is_err());
        assert!(line.requests.is_closed());
    }

    #[tokio::test]
    async fn the_window_takes_few_large_entries() {
        let mut line = line();
        for index in 0..2 {
            let mut large = request(index, Some(index + 1));
            large.entries[0].payload = EntryPayload::Normal(Command(vec![0; WINDOW_BYTES / 2].into()));
            line.sent(large);
        }
        line.requests.send(request(2, Some(3))).unwrap();
        assert!(line.outgoing.next().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_entry_has_time_for_its_bytes_before_the_stream_is_given_up() {
        let (mut line, began) = (line(), Instant::now());
        let mut large = request(4, Some(5));
        large.entries[0].payload = EntryPayload::Normal(Command(vec![0; 16 << 20].into()));
        line.sent(large);
        assert!(line.incoming.next().await.unwrap().is_err());
        assert_eq!(began.elapsed().as_secs(), 69);
    }

    #[tokio::test]
    async fn the_window_is_bounded() {
        let mut line = line();
        for index in 0..16 {
            line.sent(request(index, Some(index + 1)));
        }
        line.requests.send(request(16, Some(17))).unwrap();
        assert!(line.outgoing.next().now_or_never().is_none());
        line.reply(1);
        assert_eq!(line.answer(), Some(id(1)));
        assert_eq!(line.answer(), None);
        assert!(line.outgoing.next().now_or_never().flatten().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_group_without_reads_advances_the_commit_index_in_steps_of_time_or_bytes() {
        for (sends_commits, expected) in [(true, [0, 1, 2, 3, 4, 5]), (false, [0, 0, 2, 2, 4, 4])] {
            let mut line = line();
            line.outgoing.sends_commits = sends_commits;
            for (commit, expected) in (0..).zip(expected) {
                let mut request = Append { leader_commit: Some(id(commit)), ..request(commit, Some(commit + 1)) };
                match commit {
                    2 => tokio::time::advance(COMMIT_STEP).await,
                    3 => request.entries[0].payload = EntryPayload::Normal(Command(vec![0; COMMIT_STEP_BYTES].into())),
                    _ => {}
                }
                line.requests.send(request).unwrap();
                let sent = decode_append(&line.outgoing.next().await.unwrap().payload).unwrap();
                assert_eq!(sent.leader_commit, Some(id(expected)), "at {commit}");
            }
        }
    }
}
