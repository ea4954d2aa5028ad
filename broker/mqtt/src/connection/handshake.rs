//! The handshake, from the first byte to CONNACK (MQTT 5, 3.1 and 3.2): authentication, limits and the session.
//!
//! [`accept`] is called once per socket, by the connection task. Invariant: CONNECT is handled only when it is
//! complete, and packets after it, except AUTH, only when a successful CONNACK was queued ([MQTT-3.1.4-6]).

use std::sync::Arc;
use std::time::Duration;

use covey_codec::packet::{ConnAck, Connect, PublishProperties, Will};
use covey_codec::{DecodeError, MqttStr, Packet, ProtocolVersion, ReasonCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;
use tracing::debug;
use uuid::Uuid;

use super::accepts::Accepts;
use super::arrival::Arrival;
use super::auth::{Handshake, Login};
use super::close::{Refusal, Rejected};
use super::connack::{connack, missed_messages, response_information};
use super::denials::WillHead;
use super::forwarded;
use super::guard::{Denial, Guard, Principal};
use super::keep_alive::KeepAlive;
use super::open::{Connection, Parts};
use super::owned::Owned;
use super::quota::{Full, Seat};
use super::refusals::for_log;
use super::resume::Resumed;
use super::wire::{Input, Output, Progress, progress};
use super::{Context, Drain, Limits};
use crate::session::{ConnectRequest, Message, Sessions};

/// Longest client id in bytes; the standard requires at least 23 ([MQTT-3.1.3-5]).
const CLIENT_ID_MAX: usize = 1024;
/// Most bytes of the name of a user that is admitted. Each connection holds the name, and so does each replica of its session.
const USER_NAME_MAX: usize = 1024;
const CONNACK_TOO_LARGE: &str = "connack exceeds the client's maximum packet size";

/// Reads CONNECT, admits the client and queues CONNACK.
///
/// # Errors
/// Returns why the client is refused, with the CONNACK that is still to be written.
pub(super) async fn accept<IO, N, G>(
    io: &mut IO,
    arrival: &Arrival,
    context: &Arc<Context<N, G>>,
) -> Result<Box<Connection<N, G>>, Box<RefusedClient>>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    N: Sessions,
    G: Guard,
{
    let mut input = Input::new(context.limits.max_packet_size, context.limits.connect_size_max);
    let mut client_max = None;
    let answer = async {
        let (mut connect, room) = unless_evicted(first_packet(io, &mut input, context), arrival).await?;
        let version = connect.protocol_version;
        client_max = connect.properties.maximum_packet_size;
        let mut output = Output::new(version, client_max);
        let handshake = Handshake { io, input: &mut input, output: &mut output, arrival };
        let done = admit(&mut connect, handshake, context).await;
        // From here on the limits of an admitted client apply.
        drop(room);
        let done = done.inspect_err(|refusal| record(context.guard(), &connect, arrival, refusal));
        done.map(|admitted| (admitted, output))
    };
    match answer.await {
        Ok((admitted, output)) => open(admitted, input, output, context),
        Err(refusal) => {
            let version = refusal.answer.map_or(ProtocolVersion::V311, |(_, version)| version);
            Err(Box::new(refuse(refusal, Output::new(version, client_max))))
        }
    }
}

/// Queues the CONNACK of a refusal, if there is one.
fn refuse(refusal: Refusal, mut output: Output) -> RefusedClient {
    if let Some((code, _)) = refusal.answer {
        let packet = Packet::ConnAck(Box::new(ConnAck::new(false, code)));
        // If the version has no such return code ([MQTT-3.2.2-6] of 3.1.1), or the client accepts no packet of this size
        // ([MQTT-3.1.2-24]), the socket is closed without CONNACK.
        if let Err(unsent) = output.push(&packet) {
            debug!(?unsent, "client refused without connack");
        }
    }
    RefusedClient { refusal, output }
}

/// A refused handshake.
pub(super) struct RefusedClient {
    /// Why the client is refused.
    pub(super) refusal: Refusal,
    /// Bytes that are still to be written.
    pub(super) output: Output,
}

/// An admitted client.
struct Admitted<N: Sessions, G: Guard> {
    /// State of its connection.
    parts: Parts<N, G>,
    /// The successful CONNACK.
    connack: ConnAck,
}

/// Queues the successful CONNACK and creates the connection.
fn open<N: Sessions, G: Guard>(
    admitted: Admitted<N, G>,
    mut input: Input,
    mut output: Output,
    context: &Arc<Context<N, G>>,
) -> Result<Box<Connection<N, G>>, Box<RefusedClient>> {
    input.open();
    let Admitted { parts, connack } = admitted;
    let Some(packet) = output.push_or_shorten(Packet::ConnAck(Box::new(connack))) else {
        let refusal = Refusal::silent(Rejected::BadProtocol, CONNACK_TOO_LARGE);
        return Err(Box::new(RefusedClient { refusal, output }));
    };
    context.observer.sent(&packet);
    context.observer.opened();
    Ok(Connection::new(parts, input, output, Arc::clone(context)))
}

/// Reads CONNECT. Returns it with the bytes that it reserved from the budget, if it is larger than the first read.
async fn first_packet<IO, N, G>(
    io: &mut IO,
    input: &mut Input,
    context: &Context<N, G>,
) -> Result<(Box<Connect>, Option<OwnedSemaphorePermit>), Refusal>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let mut nothing = Output::new(ProtocolVersion::V311, None);
    let (mut room, mut has_room) = (None, true);
    let read = async {
        loop {
            if let Some((packet, _)) = input.decode().map_err(|error| unreadable(error, input))? {
                return Ok(packet);
            }
            if let Some(size) = input.wants() {
                has_room = false;
                room = Some(reserve(context, size).await?);
                has_room = true;
                input.expect(size);
            }
            match progress(io, input, &mut nothing, true).await? {
                Progress::Read(bytes) => context.observer.bytes_received(bytes),
                _ => return Err(Refusal::silent(Rejected::Lost, "closed before connect")),
            }
        }
    };
    let packet = tokio::select! {
        read = timeout(context.limits.connect_timeout, read) => match read {
            Ok(read) => read?,
            Err(_) if has_room => return Err(Refusal::silent(Rejected::Timeout, "no connect in time")),
            Err(_) => return Err(Refusal::silent(Rejected::Overload, "no room for a large connect in time")),
        },
        () = context.drain.turn() => return Err(Refusal::silent(Rejected::Unavailable, "node is stopping")),
    };
    context.observer.received(&packet);
    match packet {
        Packet::Connect(connect) => Ok((connect, room)),
        // The decoder accepts no other first packet.
        _ => Err(Refusal::silent(Rejected::BadProtocol, "first packet is not connect [MQTT-3.1.0-1]")),
    }
}

/// Waits until the budget of CONNECTs that are not admitted yet has room for `size` bytes.
async fn reserve<N, G>(context: &Context<N, G>, size: usize) -> Result<OwnedSemaphorePermit, Refusal> {
    // The semaphore is never closed. A size beyond the whole budget waits until the connect timeout.
    let size = u32::try_from(size).unwrap_or(u32::MAX);
    let room = Arc::clone(&context.connect_bytes).acquire_many_owned(size).await;
    room.map_err(|closed| Refusal::silent(Rejected::Overload, closed.to_string()))
}

/// Returns the refusal for a CONNECT that does not parse ([MQTT-3.1.4-1]).
fn unreadable(error: DecodeError, input: &Input) -> Refusal {
    match (error, input.version()) {
        // A client of another version understands the CONNACK of 3.1.1 ([MQTT-3.1.2-2] of 3.1.1).
        (DecodeError::UnsupportedVersion { .. }, _) => {
            Refusal::answered(ReasonCode::UnsupportedProtocolVersion, ProtocolVersion::V311, error.to_string())
        }
        (_, Some(ProtocolVersion::V5)) => Refusal::answered(error.reason(), ProtocolVersion::V5, error.to_string()),
        _ => Refusal::silent(Rejected::BadProtocol, error.to_string()),
    }
}

/// Checks limits and rules, authenticates the client and opens its session.
async fn admit<IO: AsyncRead + AsyncWrite + Unpin, N: Sessions, G: Guard>(
    connect: &mut Connect,
    mut handshake: Handshake<'_, IO>,
    context: &Arc<Context<N, G>>,
) -> Result<Admitted<N, G>, Refusal> {
    let (version, limits, arrival) = (connect.protocol_version, &context.limits, handshake.arrival);
    let refused = |code, detail: &'static str| Refusal::answered(code, version, detail);
    if !context.sessions.is_serving() {
        return Err(refused(ReasonCode::ServerUnavailable, "node does not serve clients now"));
    }
    let take_slot = || context.slots.take().map_err(|full| Refusal::at_connection_limit(version, full));
    // A full node checks no password. The slot is not held meanwhile, or unauthenticated clients could occupy all slots.
    drop(take_slot()?);
    let (client_id, assigned) = client_id(connect)?;
    tracing::Span::current().record("client_id", tracing::field::display(for_log(&client_id)));
    if let Some(Err(detail)) = connect.will.as_ref().map(forwarded::check_will) {
        return Err(Refusal::answered(ReasonCode::MalformedPacket, version, format!("will: {detail}")));
    }
    // Subscribed before the rules are read, so that no change of them is missed.
    let mut revision = context.guard.revision();
    let login = unless_evicted(handshake.authenticate(connect, &client_id, context), arrival);
    let (principal, last_data) = unless_drained(login, version, &context.drain).await?;
    let (slot, admitted_under) = (take_slot()?, *revision.borrow());
    let principal = refreshed(principal, &revision, &client_id, &*context.guard, version)?;
    let (will, seat) = check_user(connect, &*principal, &client_id, context)?;
    let (expiry, accepts) = (session_expiry(connect, assigned, limits), Accepts::of(connect, limits));
    let (mut connack, keep_alive) = connack(connect, assigned.then_some(&client_id), expiry, limits);
    connack.properties.authentication_data = last_data;
    check_size(&connack, handshake.output, version)?;
    let request = request(connect, &*principal, admitted_under, &client_id, expiry, accepts);
    let mut connected =
        context.sessions.connect(request).await.map_err(|code| refused(code, "session was not opened"))?;
    let (present, peer) = (connected.session_present && !connect.clean_start, arrival.address);
    let (session, filters) = (Owned::new(connected.session), connected.filters);
    context.meters.count_resumed(principal.name(), peer, filters.len());
    let resumed = Resumed { context, user: &*principal, client_id: &client_id, peer, filters: &filters, expiry };
    let checked = resumed.check(session, &mut connected.events, &mut revision).await;
    let (session, has_denied_filter) = checked.map_err(|detail| refused(ReasonCode::ServerUnavailable, detail))?;
    count_flapping(context, principal.name(), (!assigned).then_some(&client_id));
    connack.session_present = present;
    connack.properties.user_properties.extend(missed_messages(connected.missed));
    connack.properties.response_information = response_information(connect, principal.name(), &client_id, limits);
    let parts = Parts {
        session,
        events: connected.events,
        backlog: connected.backlog,
        is_resumed: present,
        filters,
        has_denied_filter,
        slot,
        seat,
        will,
        client_id,
        peer,
        login: Login::of(connect, arrival),
        version,
        principal,
        revision,
        expiry,
        keep_alive: KeepAlive::new(keep_alive),
        accepts,
    };
    Ok(Admitted { parts, connack })
}

/// Returns the request for the session of a client that was admitted under this revision. Takes the will out of the CONNECT.
fn request(
    connect: &mut Connect,
    user: &impl Principal,
    revision: u64,
    client_id: &MqttStr,
    expiry: Duration,
    accepts: Accepts,
) -> ConnectRequest {
    ConnectRequest {
        client_id: client_id.clone(),
        assigned: connect.client_id.is_empty(),
        principal: user.name().into(),
        version: connect.protocol_version,
        clean_start: connect.clean_start,
        expiry,
        receive_maximum: accepts.receive_maximum,
        will_delay: will_delay(connect),
        will: connect.will.take().map(will_message),
        access_revision: user.is_in_document().then_some(revision),
    }
}

/// Checks that the client accepts a CONNACK of this size ([MQTT-3.1.2-24]). The check precedes the opening of the session, because a
/// refused client must take over no session and leave no will.
fn check_size(connack: &ConnAck, output: &Output, version: ProtocolVersion) -> Result<(), Refusal> {
    if output.accepts(&Packet::ConnAck(Box::new(connack.clone()))) {
        return Ok(());
    }
    Err(Refusal::answered(ReasonCode::PacketTooLarge, version, CONNACK_TOO_LARGE))
}

/// Counts an admitted client towards flapping if it has `chosen` its id.
fn count_flapping<N, G>(context: &Context<N, G>, user: &str, chosen: Option<&MqttStr>) {
    // Any client can connect under the id of an anonymous client, and could have it banned.
    if let Some((flapping, client_id)) = context.flapping.as_ref().zip(chosen).filter(|_| !user.is_empty()) {
        flapping.count(user, client_id);
    }
}

/// Returns the user with the present rights, if the rules have changed during its login. Its will is stored with the present
/// revision, and is judged again only by later ones.
fn refreshed<G: Guard>(
    user: Arc<G::Principal>,
    revision: &watch::Receiver<u64>,
    client_id: &str,
    guard: &G,
    version: ProtocolVersion,
) -> Result<Arc<G::Principal>, Refusal> {
    if !revision.has_changed().unwrap_or_default() {
        return Ok(user);
    }
    let removed = || Refusal::answered(ReasonCode::NotAuthorized, version, "user was removed during the login");
    guard.refresh(&user, client_id).ok_or_else(removed)
}

fn will_delay(connect: &Connect) -> Duration {
    let seconds = connect.will.as_ref().and_then(|will| will.properties.will_delay_interval);
    Duration::from_secs(seconds.unwrap_or(0).into())
}

/// Refuses the client if a drain sends it away before this step is done. A drain must not interrupt the opening of a session,
/// which would then have a will but no connection to end it.
async fn unless_drained<T>(
    step: impl Future<Output = Result<T, Refusal>>,
    version: ProtocolVersion,
    drain: &Drain,
) -> Result<T, Refusal> {
    tokio::select! {
        done = step => done,
        () = drain.turn() => Err(Refusal::answered(ReasonCode::ServerUnavailable, version, "node is stopping")),
    }
}

/// Refuses the client if it is evicted before this step is done. So one that has lost its socket takes over no session.
async fn unless_evicted<T>(step: impl Future<Output = Result<T, Refusal>>, arrival: &Arrival) -> Result<T, Refusal> {
    tokio::select! {
        biased;
        evicted = arrival.footprint.evicted() => Err(evicted.into()),
        done = step => done,
    }
}

/// Checks that an authenticated client has a name that is not too long, does not flap, may publish its will, and is within the rate and the quotas of its user.
fn check_user<N, G: Guard>(
    connect: &Connect,
    user: &G::Principal,
    client_id: &MqttStr,
    context: &Context<N, G>,
) -> Result<(Option<Box<WillHead>>, Option<Seat>), Refusal> {
    let refused = |code, detail: &str| Refusal::answered(code, connect.protocol_version, detail.to_owned());
    if user.name().len() > USER_NAME_MAX {
        return Err(refused(
            ReasonCode::BadUserNameOrPassword,
            &format!("user name is longer than {USER_NAME_MAX} bytes"),
        ));
    }
    if context.flapping.as_ref().is_some_and(|flapping| flapping.refuses(user.name(), client_id)) {
        return Err(refused(ReasonCode::Banned, "the client connects too often"));
    }
    let will = connect.will.as_ref().map(WillHead::of).map(Box::new);
    if let Some(Err(denied)) = will.as_ref().map(|will| will.check(user, client_id)) {
        return Err(refused(ReasonCode::NotAuthorized, &format!("will is not allowed: {denied}")));
    }
    if !context.meters.admits_user(user.name()) {
        return Err(refused(ReasonCode::ConnectionRateExceeded, "the clients of the user connect too fast"));
    }
    let seat = context.accounts.admit(user, client_id);
    Ok((will, seat.map_err(|Full| refused(ReasonCode::QuotaExceeded, "quota of connections of the user is reached"))?))
}

/// Records a CONNECT that is refused with a reason code.
fn record(guard: &impl Guard, connect: &Connect, arrival: &Arrival, refusal: &Refusal) {
    let Some((code, _)) = refusal.answer else { return };
    guard.record(Denial {
        username: connect.username.as_deref().unwrap_or_default(),
        client_id: &connect.client_id,
        peer: arrival.address,
        action: Denial::CONNECT,
        topic: "",
        reason: &format!("{code:?}: {}", refusal.detail),
    });
}

/// Returns the client id and whether the server assigned it ([MQTT-3.1.3-6], [MQTT-3.1.3-7]).
fn client_id(connect: &Connect) -> Result<(MqttStr, bool), Refusal> {
    let version = connect.protocol_version;
    let invalid = |detail| Refusal::answered(ReasonCode::ClientIdentifierNotValid, version, detail);
    if connect.client_id.len() > CLIENT_ID_MAX {
        return Err(invalid("client id is too long"));
    }
    if !connect.client_id.is_empty() {
        return Ok((connect.client_id.detached(), false));
    }
    if version == ProtocolVersion::V311 && !connect.clean_start {
        return Err(invalid("empty client id without clean session [MQTT-3.1.3-8]"));
    }
    let text = format!("covey-{}", Uuid::new_v4().simple());
    let assigned = MqttStr::try_from(text).map_err(|_| invalid("no client id could be assigned"))?;
    Ok((assigned, true))
}

/// Returns how long the session outlives its connection; zero for a transient session.
fn session_expiry(connect: &Connect, assigned: bool, limits: &Limits) -> Duration {
    let wanted = match (connect.protocol_version, connect.properties.session_expiry_interval) {
        (ProtocolVersion::V5, Some(seconds)) => Duration::from_secs(seconds.into()),
        (ProtocolVersion::V5, None) if !connect.clean_start && !assigned => limits.expiry_when_unset,
        (ProtocolVersion::V311, _) if !connect.clean_start => limits.expiry_max,
        _ => Duration::ZERO,
    };
    wanted.min(limits.expiry_max)
}

fn will_message(will: Will) -> Message {
    let properties = PublishProperties {
        payload_format_indicator: will.properties.payload_format_indicator,
        message_expiry_interval: will.properties.message_expiry_interval,
        topic_alias: None,
        response_topic: will.properties.response_topic,
        correlation_data: will.properties.correlation_data,
        subscription_identifiers: Vec::new(),
        content_type: will.properties.content_type,
        user_properties: will.properties.user_properties,
    };
    Message { topic: will.topic, payload: will.payload, qos: will.qos, retain: will.retain, properties }
}
