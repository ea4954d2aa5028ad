//! The loop of an accepted connection: waits for one event, handles what is ready, writes once.
//!
//! The handshake creates a [`Connection`] and the connection task runs it to its [`Ending`]. Invariants: the session is
//! ended exactly once, also when the task is dropped. A connection with too many unanswered packets, or above its rates, is
//! not read, and its keep alive does not run meanwhile.

use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::packet::Disconnect;
use covey_codec::{MqttStr, Packet, PacketId, ProtocolVersion, ReasonCode};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::coop::has_budget_remaining;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};
use tracing::info;
use tracing::span::EnteredSpan;

use super::accepts::{Accepts, Feature};
use super::aliases::{Aliases, SentAliases};
use super::auth::Login;
use super::checks::Checks;
use super::close::{Closed, Ending};
use super::deadlines::NO_DEADLINE;
use super::deliveries::Deliveries;
use super::denials::WillHead;
use super::filters::Filters;
use super::guard::{Guard, Principal};
use super::keep_alive::KeepAlive;
use super::memory::Memory;
use super::owned::Owned;
use super::pace::Pace;
use super::packet_ids::PacketIds;
use super::quota::Seat;
use super::replies::{Replies, Reply};
use super::slots::Slot;
use super::wire::{Input, Output, Progress, offer, peek_read, progress};
use super::{Context, span_of};
use crate::budget::Backlog;
use crate::eviction::Footprint;
use crate::session::{Event, Session, Sessions};
use crate::{crowding, events};

/// Most packets that are handled in one turn. One read can bring thousands, which would delay all other tasks of the
/// thread.
pub(super) const PACKETS_PER_TURN: usize = 64;
/// Time after which a turn handles no further packet. A packet of a few bytes can match thousands of filters.
pub(super) const TURN: Duration = Duration::from_millis(1);
/// Unanswered requests other than publishes above which a client is not read.
const HELD_REQUESTS_MAX: usize = 256;
/// Most turns in which a client is read after a pause, while events wait: about 1 MiB, or 4,096 packets.
const CATCH_UP_TURNS: usize = 64;

/// Result of a successful handshake; [`Connection`] documents the fields.
pub(super) struct Parts<N: Sessions, G: Guard> {
    pub(super) session: Owned<N::Session>,
    pub(super) events: events::Receiver,
    pub(super) backlog: Backlog,
    pub(super) is_resumed: bool,
    /// Filters of a resumed session.
    pub(super) filters: Vec<MqttStr>,
    pub(super) has_denied_filter: bool,
    pub(super) slot: Slot,
    pub(super) seat: Option<Seat>,
    pub(super) will: Option<Box<WillHead>>,
    pub(super) login: Option<Box<Login<G::Exchange>>>,
    pub(super) client_id: MqttStr,
    pub(super) peer: IpAddr,
    pub(super) version: ProtocolVersion,
    pub(super) principal: Arc<G::Principal>,
    pub(super) revision: watch::Receiver<u64>,
    pub(super) expiry: Duration,
    pub(super) keep_alive: KeepAlive,
    pub(super) accepts: Accepts,
}

/// A connection whose client was admitted.
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(super) struct Connection<N: Sessions, G: Guard> {
    /// State shared by all connections.
    pub(super) context: Arc<Context<N, G>>,
    /// Client id, given or assigned.
    pub(super) client_id: MqttStr,
    /// Address of the client.
    pub(super) peer: IpAddr,
    /// Protocol version of the client.
    pub(super) version: ProtocolVersion,
    /// The user with its rights under the revision that was last seen.
    pub(super) principal: Arc<G::Principal>,
    /// Requests to the node; dropping it ends the session's use by this connection.
    pub(super) session: Owned<N::Session>,
    /// True if the effective session expiry is above zero.
    pub(super) has_expiry: bool,
    /// Bytes to be written.
    pub(super) output: Output,
    /// Replies that the session has not finished.
    pub(super) replies: Replies,
    /// Topic aliases set by the client; `None` until it uses one.
    pub(super) aliases: Option<Box<Aliases>>,
    /// Topic aliases set towards the client; `None` if it accepts none.
    pub(super) sent_aliases: Option<Box<SentAliases>>,
    /// Packet identifiers in use by the client.
    pub(super) packet_ids: PacketIds,
    /// Deliveries that the client has not acknowledged.
    pub(super) deliveries: Deliveries,
    /// Filters of the session.
    pub(super) filters: Filters,
    /// Checks of filters that are left for the next turn.
    pub(super) checks: Checks,
    /// Bytes read but not decoded.
    pub(super) input: Input,
    /// Its part in the budget of the node.
    pub(super) memory: Memory,
    /// Events from the node.
    pub(super) events: events::Receiver,
    /// Keep alive timer.
    pub(super) keep_alive: KeepAlive,
    /// What the client may still send; `None` if its rates are not limited.
    pub(super) pace: Option<Box<Pace>>,
    /// Time since which too many publishes are unacknowledged and none has been acknowledged; `None` if there are not.
    pub(super) stalled: Option<Instant>,
    /// True if a PUBLISH was queued since the last turn.
    pub(super) has_delivered: bool,
    /// Time until which a delivery closely follows the last ones.
    pub(super) gathers_until: Instant,
    /// True once a publish got no answer for lack of room. Later ones are not taken, so the client resends all in order.
    pub(super) is_out_of_room: bool,
    /// The optional feature that the CONNECT has enabled.
    pub(super) feature: Option<Feature>,
    /// Whether deliveries are checked against the rules: there may be messages of subscriptions that are allowed in
    /// part, or that were allowed under other rules, because the session was resumed or the rules have changed.
    pub(super) checks_deliveries: bool,
    /// Denials that were recorded since the rules of the user last changed.
    pub(super) denials: u8,
    /// `None` if the client has no will.
    pub(super) will: Option<Box<WillHead>>,
    /// Revision of the access rules.
    pub(super) revision: watch::Receiver<u64>,
    /// Counts the client towards `max_connections`.
    slot: Slot,
    /// `None` if the client has neither an Authentication Method nor a certificate.
    pub(super) login: Option<Box<Login<G::Exchange>>>,
}

/// The last bytes for a client, and the commit for which the close waits.
type Goodbye = (Output, Option<BoxFuture<'static, ()>>);

/// What ended a wait of the loop.
enum Wake {
    /// The socket made progress.
    Stream(Progress),
    /// The node sent an event; `None` if it closed the channel.
    Event(Option<Event>),
    /// A reply is ready.
    Reply(Reply),
    /// The access rules or the bans changed, or a listener refuses certificates that it has accepted.
    Rules,
    /// A packet has passed the rates that the client shares with others.
    Admitted,
    /// The drain asks this connection to end.
    Leave,
    /// A deadline may have passed.
    Timer,
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    pub(super) fn new(parts: Parts<N, G>, input: Input, output: Output, context: Arc<Context<N, G>>) -> Box<Self> {
        info!(user = parts.principal.name(), "connection opened");
        let filters = Filters::resumed(parts.filters);
        Box::new(Self {
            aliases: None,
            sent_aliases: SentAliases::new(parts.accepts.topic_alias_maximum, context.limits.topic_alias_maximum),
            pace: Pace::new(&context, parts.principal.name(), parts.peer, parts.seat),
            context,
            client_id: parts.client_id,
            peer: parts.peer,
            version: parts.version,
            principal: parts.principal,
            session: parts.session,
            has_expiry: !parts.expiry.is_zero(),
            output,
            replies: Replies::default(),
            packet_ids: PacketIds::default(),
            deliveries: Deliveries::new(parts.accepts.receive_maximum, parts.is_resumed),
            checks: Checks::new(&filters, parts.has_denied_filter),
            filters,
            input,
            memory: Memory::new(parts.backlog),
            events: parts.events,
            keep_alive: parts.keep_alive,
            stalled: None,
            has_delivered: false,
            gathers_until: Instant::now(),
            is_out_of_room: false,
            feature: parts.accepts.feature,
            checks_deliveries: parts.is_resumed,
            denials: 0,
            will: parts.will,
            revision: parts.revision,
            slot: parts.slot,
            login: parts.login,
        })
    }

    /// Enters the span that names the client in the log lines of this connection.
    pub(super) fn enter_span(&self) -> EnteredSpan {
        span_of(self.peer, &self.client_id).entered()
    }

    /// Ends the session and the stream.
    pub(super) async fn close<IO: AsyncRead + AsyncWrite + Unpin>(mut self: Box<Self>, io: &mut IO, ending: Ending) {
        let ending = self.read_rest(io, ending).await;
        let closer = self.context.closer.clone();
        let (_slot, goodbye) = self.end(ending);
        if let Some((output, committed)) = goodbye {
            closer.say_goodbye(io, output, committed).await;
        }
    }

    /// Ends the session and frees all that the connection holds, except its slot and what is left to send.
    fn end(mut self, mut ending: Ending) -> (Slot, Option<Goodbye>) {
        // After a takeover the shard decides on the will.
        ending.ended.drop_will = ending.ended.drop_will || (!self.events.is_taken_over() && self.discards_will());
        // Frees its seat before the client learns of the end.
        self.pace = None;
        self.report_unsent();
        let _span = self.enter_span();
        let Self { context, version, session, mut output, slot, .. } = self;
        // A client that has sent DISCONNECT may wait for the close and then connect to another node, which must find its will
        // dropped ([MQTT-3.14.4-3]).
        let committed = session.end(ending.ended).filter(|_| ending.closed == Closed::Client);
        context.observer.closed(ending.closed);
        let code = ending.code.map(u8::from);
        info!(reason = ending.closed.text(), code, detail = %ending.detail, "connection closed");
        if let Some(code) = ending.code.filter(|_| version == ProtocolVersion::V5) {
            let mut disconnect = Disconnect::new(code);
            if code == ReasonCode::UseAnotherServer {
                disconnect.properties.server_reference = context.drain.next_server();
            }
            if let Some(packet) = output.push_or_shorten(Packet::Disconnect(disconnect)) {
                context.observer.sent(&packet);
            }
        }
        let reads_nothing =
            matches!(ending.closed, Closed::WriteTimeout | Closed::MemoryLimit) && output.stalled().is_some();
        (slot, (!reads_nothing).then_some((output, committed)))
    }

    /// Runs the loop.
    ///
    /// # Errors
    /// Returns how the connection ends.
    pub(super) async fn serve<IO: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        footprint: &Footprint,
    ) -> Result<Infallible, Ending> {
        let context = Arc::clone(&self.context);
        let mut leave = pin!(context.drain.turn());
        let mut rules = pin!(changed(self.revision.clone()));
        let mut timer = pin!(sleep_until(Instant::now() + NO_DEADLINE));
        loop {
            let has_more = self.turn(io).await?;
            self.update_footprint(footprint)?;
            // One value for the whole wait, because other threads change the node's memory. The end of the stream must not be read
            // while packets are buffered, and nothing else wakes the loop for those.
            let readable = self.is_readable();
            if !self.checks.is_empty() || (has_more && readable) || self.input.end_run() {
                yield_now().await;
                continue;
            }
            let due = self.deadline(readable);
            if due < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due);
            }
            self.memory.backlog.set_busy(self.waits_for_node() || !has_budget_remaining());
            let is_due = {
                let wake = tokio::select! {
                    stream = self.memory.backlog.busy_in(progress(io, &mut self.input, &mut self.output, readable)) => {
                        Wake::Stream(stream?)
                    }
                    event = self.events.recv(), if self.output.has_room() => Wake::Event(event),
                    reply = self.replies.next() => Wake::Reply(reply),
                    revision = &mut rules => { rules.set(changed(revision)); Wake::Rules }
                    () = Pace::admission(self.pace.as_deref_mut()) => Wake::Admitted,
                    () = &mut leave => Wake::Leave,
                    evicted = footprint.evicted() => return Err(evicted.into()),
                    () = &mut timer => Wake::Timer,
                };
                self.memory.backlog.set_busy(true);
                let is_due = matches!(wake, Wake::Timer);
                self.on_wake(wake)?;
                is_due
            };
            if !readable {
                self.keep_alive.touch(Instant::now());
            }
            // These are rare. The task of every connection would have room for them.
            if is_due {
                Box::pin(self.on_timer(io)).await?;
            }
            if !readable {
                Box::pin(self.catch_up(io)).await?;
            }
        }
    }

    /// Reads what has arrived during a wait in which the client was not read. The next message may fill the output again, and while
    /// large ones wait the client's acknowledgements would never be read.
    async fn catch_up<IO: AsyncRead + Unpin>(&mut self, io: &mut IO) -> Result<(), Ending> {
        // Without events the loop reads anyway. If they pile up meanwhile, QoS 0 messages would be dropped.
        let tolerated = 1..self.events.waiting() + PACKETS_PER_TURN;
        let turns = if self.events.is_taken_over() { 0 } else { CATCH_UP_TURNS };
        for _ in 0..turns {
            let has_more = self.decode()?;
            let has_input = self.is_readable() && (has_more || self.read_now(io).await?);
            if !has_input || !tolerated.contains(&self.events.waiting()) {
                break;
            }
            self.charge_memory()?;
            yield_now().await;
        }
        Ok(())
    }

    /// Reads once without waiting, and returns whether there were bytes. No complete packet may be buffered.
    ///
    /// # Errors
    /// Returns the ending if the stream has ended or failed.
    pub(super) async fn read_now<IO: AsyncRead + Unpin>(&mut self, io: &mut IO) -> Result<bool, Ending> {
        let Some(progress) = peek_read(io, &mut self.input).await? else { return Ok(false) };
        self.on_wake(Wake::Stream(progress))?;
        Ok(true)
    }

    /// Handles what is ready without waiting, then writes as much as the socket accepts. Returns whether packets may be
    /// left in the buffer.
    async fn turn<IO: AsyncRead + AsyncWrite + Unpin>(&mut self, io: &mut IO) -> Result<bool, Ending> {
        self.take_replies()?;
        let has_more = self.decode()?;
        if self.handle_events()? {
            yield_now().await;
        } else if self.should_gather() {
            self.gather().await?;
        }
        offer(io, &mut self.output).await?;
        self.note_written();
        self.watch_held_publishes();
        self.charge_memory()?;
        Ok(has_more)
    }

    /// Handles the answers of the session that are ready.
    pub(super) fn take_replies(&mut self) -> Result<(), Ending> {
        while let Some(reply) = self.replies.next().now_or_never() {
            self.on_reply(reply)?;
        }
        Ok(())
    }

    fn on_wake(&mut self, wake: Wake) -> Result<(), Ending> {
        match wake {
            Wake::Stream(Progress::Read(bytes)) => self.note_received(bytes),
            // The next turn looks at the rules.
            Wake::Stream(Progress::Written) | Wake::Timer | Wake::Rules | Wake::Admitted => {}
            Wake::Stream(Progress::Ended) => return Err(Ending::silent(Closed::Lost, "stream ended")),
            // The rights may have ended before the event came.
            Wake::Event(Some(event)) => return self.check_rights().and_then(|()| self.on_event(event)),
            Wake::Event(None) => {
                let code = ReasonCode::ServerShuttingDown;
                return Err(Ending::told(Closed::Drain, code, "node closed the session's event channel"));
            }
            Wake::Reply(reply) => return self.on_reply(reply),
            Wake::Leave => {
                return Err(Ending::told(Closed::Drain, self.context.drain.reason_code(), "node is stopping"));
            }
        }
        Ok(())
    }

    /// Handles buffered packets while the client may be read. Returns whether more may be left.
    pub(super) fn decode(&mut self) -> Result<bool, Ending> {
        self.check_rights()?;
        if let Some(pace) = &mut self.pace {
            pace.resume();
        }
        let mut completed = Vec::new();
        let has_more = self.handle_packets(&mut completed);
        // Also if the connection ends: a DISCONNECT may follow the last PUBACK at once.
        self.report_completed(&mut completed);
        if self.pace.as_deref_mut().is_some_and(Pace::is_first_pause) {
            let _span = self.enter_span();
            info!("the client exceeds its rates and is slowed down; later pauses are not logged");
        }
        has_more
    }

    /// Tells the session of the deliveries in `completed`, and empties it.
    pub(super) fn report_completed(&self, completed: &mut Vec<PacketId>) {
        if !completed.is_empty() {
            self.session.acknowledge_all(completed);
            completed.clear();
        }
    }

    fn handle_packets(&mut self, completed: &mut Vec<PacketId>) -> Result<bool, Ending> {
        let began = Instant::now();
        self.continue_checks(began + TURN)?;
        for _ in 0..PACKETS_PER_TURN {
            if !self.checks.is_empty() || !self.is_readable() {
                break;
            }
            if let Some(pace) = &mut self.pace
                && self.input.next_request().is_some_and(|request| !pace.admits(request))
            {
                self.keep_alive.touch(began);
                break;
            }
            let Some((packet, size)) = self.input.decode()? else { return Ok(false) };
            // The broker holds and stores the whole topic, so it counts in the bounds and rates.
            let omitted = self.aliases.as_ref().map_or(0, |aliases| aliases.omitted_bytes(&packet));
            let size = size + omitted;
            self.keep_alive.touch(began);
            self.memory.note_packet();
            self.context.observer.received(&packet);
            self.count_in_rates(&packet, size, omitted);
            let (handled, is_crowded) = crowding::watch(|| self.on_packet(packet, size, completed));
            handled?;
            if is_crowded || began.elapsed() >= TURN {
                break;
            }
        }
        Ok(true)
    }

    /// Returns whether further packets may be read: the output, the queues of replies and the node have room, and the client
    /// keeps its rates.
    pub(super) fn is_readable(&self) -> bool {
        let requests = self.replies.held_requests();
        let has_room = requests.count < HELD_REQUESTS_MAX && requests.bytes <= self.context.limits.held_bytes_max;
        let is_paused = self.waits_for_node() || self.is_paced() || self.waits_for_memory();
        self.output.has_room() && has_room && !is_paused
    }

    /// Returns whether the client is not read until the node has worked off some of its publishes or subscriptions.
    fn waits_for_node(&self) -> bool {
        self.holds_too_much() || self.replies.has_pause() || self.subscribes_too_fast()
    }

    /// Returns whether the client is paused because it sends too fast.
    pub(super) fn is_paced(&self) -> bool {
        self.pace.as_deref().is_some_and(Pace::is_paused)
    }

    /// Returns whether the client's unacknowledged publishes exceed their bounds. They are bounded in number as well as
    /// in bytes, since MQTT 3.1.1 has no receive maximum.
    pub(super) fn holds_too_much(&self) -> bool {
        let (limits, held) = (&self.context.limits, self.replies.held_publishes());
        held.count > usize::from(limits.receive_maximum) || held.bytes > limits.held_bytes_max
    }
}

/// Resolves when the revision of the rules changes; never if it can no longer change.
async fn changed(mut revision: watch::Receiver<u64>) -> watch::Receiver<u64> {
    if revision.changed().await.is_err() {
        pending::<()>().await;
    }
    revision
}
