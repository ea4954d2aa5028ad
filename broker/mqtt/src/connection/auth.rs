//! Authentication of a client: by what CONNECT has, or in several steps with AUTH (MQTT 5, 4.12).
//!
//! ```text
//! CONNECT with a method --> (AUTH 0x18 to the client, AUTH 0x18 from it)* --> CONNACK
//! AUTH 0x19             --> (AUTH 0x18 to the client, AUTH 0x18 from it)* --> AUTH 0x00, or DISCONNECT
//! ```
//! The [`Guard`] knows the methods. Invariant: a connection never changes its method or its user.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_codec::packet::{Auth, AuthProperties, Connect};
use covey_codec::{MqttStr, Packet, ProtocolVersion, ReasonCode};
use covey_contract::rate::{Bucket, Rate};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};

use super::Context;
use super::arrival::Arrival;
use super::close::{Closed, Ending, Refusal, Rejected};
use super::guard::{AuthRequest, AuthStep, Guard, Observer, Principal};
use super::open::Connection;
use super::wire::{Input, Output, Progress, peek_open, progress};
use crate::listener::certificate::ClientCertificate;
use crate::session::Sessions;

/// Re-authentications of one connection. Each verifies a signature and checks all subscriptions.
const REAUTHENTICATIONS: Rate = Rate { per_second: NonZeroU32::MIN, burst: Duration::from_secs(10) };

/// Time from the accept of a socket after which its client may have given up.
const SLOW_LOGIN: Duration = Duration::from_secs(1);

/// A user, and the Authentication Data for its CONNACK.
type Authenticated<G> = (Arc<<G as Guard>::Principal>, Option<Bytes>);

/// A socket between CONNECT and CONNACK.
pub(super) struct Handshake<'a, IO> {
    pub(super) io: &'a mut IO,
    pub(super) input: &'a mut Input,
    pub(super) output: &'a mut Output,
    pub(super) arrival: &'a Arrival,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Handshake<'_, IO> {
    /// Checks the client's credentials, that its certificate is still accepted, and that it is not banned.
    pub(super) async fn authenticate<N: Sessions, G: Guard>(
        &mut self,
        connect: &mut Connect,
        client_id: &str,
        context: &Context<N, G>,
    ) -> Result<Authenticated<G>, Refusal> {
        let (version, peer) = (connect.protocol_version, self.arrival.address);
        let (password, data) = (connect.password.take(), connect.properties.authentication_data.take());
        let username = connect.username.as_ref().map(MqttStr::as_str);
        let certificate = self.arrival.certificate.as_deref();
        let (principal, last_data) = if let Some(method) = &connect.properties.authentication_method {
            let (data, username) = (data.as_deref().unwrap_or_default(), username.unwrap_or_default());
            let exchange = self.exchange(method, AuthRequest { method, data, username, client_id, peer }, context);
            let done = timeout(context.limits.connect_timeout, exchange).await;
            done.map_err(|_| Refusal::silent(Rejected::Timeout, "no auth in time"))??
        } else {
            let names = certificate.map(ClientCertificate::names).unwrap_or_default();
            let checked = context.guard.authenticate(username, password.as_deref(), client_id, peer, &names).await;
            (checked.map_err(|code| Refusal::answered(code, version, "not authenticated"))?, None)
        };
        // A client that has given up may be connected again by now, and this CONNECT would take its session over.
        if self.arrival.since.elapsed() >= SLOW_LOGIN {
            let read = peek_open(self.io, self.input).await;
            let read = read.ok_or_else(|| Refusal::silent(Rejected::Lost, "closed during authentication"))?;
            context.observer.bytes_received(read);
        }
        // The files of the listener may have changed since the TLS handshake.
        if let Some(refusal) = certificate.and_then(ClientCertificate::refusal) {
            return Err(Refusal::answered(ReasonCode::NotAuthorized, version, refusal.to_owned()));
        }
        // Afterwards, so that strangers do not learn who is banned.
        match context.guard.ban_of(principal.name(), client_id, peer) {
            Some(ban) => Err(Refusal::answered(ReasonCode::Banned, version, ban)),
            None => Ok((principal, last_data)),
        }
    }

    /// Performs the steps of an enhanced authentication.
    async fn exchange<N: Sessions, G: Guard>(
        &mut self,
        method: &MqttStr,
        first: AuthRequest<'_>,
        context: &Context<N, G>,
    ) -> Result<Authenticated<G>, Refusal> {
        let mut step = context.guard.authenticate_step(None, first);
        loop {
            match step.map_err(|code| refused(code, "not authenticated"))? {
                AuthStep::Done(principal, data) => return Ok((principal, data)),
                AuthStep::Challenge(exchange, challenge) => {
                    let data = self.ask(method, challenge, context.observer()).await?;
                    step = context.guard.authenticate_step(Some(exchange), AuthRequest { data: &data, ..first });
                }
            }
        }
    }

    /// Sends a challenge and returns the client's answer.
    async fn ask(&mut self, method: &MqttStr, challenge: Bytes, observer: &dyn Observer) -> Result<Bytes, Refusal> {
        let packet = auth(ReasonCode::ContinueAuthentication, method, Some(challenge));
        let queued = self.output.push(&packet);
        queued.map_err(|_| refused(ReasonCode::PacketTooLarge, "auth exceeds the client's maximum packet size"))?;
        observer.sent(&packet);
        progress(self.io, self.input, self.output, false).await?;
        observer.bytes_sent(self.output.take_sent());
        let answer = self.read(observer).await?;
        observer.received(&answer);
        match answer {
            Packet::Auth(Auth { reason: ReasonCode::ContinueAuthentication, properties })
                if properties.authentication_method.as_ref() == Some(method) =>
            {
                Ok(properties.authentication_data.unwrap_or_default())
            }
            Packet::Disconnect(_) => Err(Refusal::silent(Rejected::Lost, "disconnect during authentication")),
            _ => Err(refused(ReasonCode::ProtocolError, "expected auth 0x18 with the method of connect")),
        }
    }

    /// Reads one packet into the room that CONNECT had.
    async fn read(&mut self, observer: &dyn Observer) -> Result<Packet, Refusal> {
        loop {
            // Not every code of a decoding error is valid in CONNACK.
            let decoded =
                self.input.decode().map_err(|error| refused(ReasonCode::ProtocolError, &error.to_string()))?;
            if let Some((packet, _)) = decoded {
                return Ok(packet);
            }
            if self.input.wants().is_some() {
                return Err(refused(ReasonCode::PacketTooLarge, "large packet during authentication"));
            }
            match progress(self.io, self.input, self.output, true).await? {
                Progress::Read(bytes) => observer.bytes_received(bytes),
                _ => return Err(Refusal::silent(Rejected::Lost, "closed during authentication")),
            }
        }
    }
}

/// What a connection keeps of its login. One box has both parts, so a client with a password pays for neither.
pub(super) struct Login<E> {
    /// `None` if CONNECT had no Authentication Method.
    reauthentication: Option<Reauthentication<E>>,
    certificate: Option<Arc<ClientCertificate>>,
}

impl<E> Login<E> {
    /// Returns `None` if the client has neither an Authentication Method nor a certificate.
    pub(super) fn of(connect: &Connect, arrival: &Arrival) -> Option<Box<Self>> {
        let (reauthentication, certificate) = (Reauthentication::of(connect), arrival.certificate.clone());
        (reauthentication.is_some() || certificate.is_some()).then(|| Box::new(Self { reauthentication, certificate }))
    }

    /// Ends the connection if the listener no longer accepts the client's certificate.
    pub(super) fn check_certificate(&self) -> Result<(), Ending> {
        let refusal = self.certificate.as_deref().and_then(ClientCertificate::refusal);
        refusal.map_or(Ok(()), |why| Err(Ending::told(Closed::Certificate, ReasonCode::NotAuthorized, why.to_owned())))
    }
}

/// State of a connection whose CONNECT had an Authentication Method.
struct Reauthentication<E> {
    method: MqttStr,
    /// The exchange that waits for the client's answer. Meanwhile the client keeps its rights (4.12.1).
    exchange: Option<E>,
    attempts: Bucket,
}

impl<E> Reauthentication<E> {
    /// Returns `None` if the CONNECT has no method.
    fn of(connect: &Connect) -> Option<Self> {
        let method = connect.properties.authentication_method.as_ref()?.detached();
        Some(Self { method, exchange: None, attempts: Bucket::full(REAUTHENTICATIONS, Instant::now()) })
    }

    /// Returns the exchange that the packet continues; `None` if it begins one.
    fn take_exchange(&mut self, packet: &Auth) -> Result<Option<E>, Ending> {
        if packet.properties.authentication_method.as_ref() != Some(&self.method) {
            return Err(Ending::protocol_error("auth with another method than connect [MQTT-4.12.1-1]"));
        }
        let now = Instant::now();
        match (packet.reason, self.exchange.take()) {
            (ReasonCode::ContinueAuthentication, Some(exchange)) => Ok(Some(exchange)),
            (ReasonCode::ReAuthenticate, None) if self.attempts.wait(now).is_zero() => {
                self.attempts.take(1, now);
                Ok(None)
            }
            (ReasonCode::ReAuthenticate, None) => {
                Err(Ending::told(Closed::Auth, ReasonCode::MessageRateTooHigh, "client re-authenticates too often"))
            }
            _ => Err(Ending::protocol_error("auth out of order [MQTT-4.12.0-3]")),
        }
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Handles a step of a re-authentication. A failure ends the connection ([MQTT-4.12.1-2]).
    pub(super) fn on_auth(&mut self, packet: &Auth) -> Result<(), Ending> {
        let _span = self.enter_span();
        let Some(state) = self.login.as_mut().and_then(|login| login.reauthentication.as_mut()) else {
            return Err(Ending::protocol_error("auth without an authentication method in connect (3.15)"));
        };
        let (exchange, method) = (state.take_exchange(packet)?, state.method.clone());
        let request = AuthRequest {
            method: &method,
            data: packet.properties.authentication_data.as_deref().unwrap_or_default(),
            username: self.principal.name(),
            client_id: &self.client_id,
            peer: self.peer,
        };
        let failed = |code| Err(Ending::told(Closed::Auth, code, "re-authentication failed"));
        match self.context.guard.authenticate_step(exchange, request) {
            Ok(AuthStep::Challenge(exchange, challenge)) => {
                state.exchange = Some(exchange);
                self.push(&auth(ReasonCode::ContinueAuthentication, &method, Some(challenge)))
            }
            Ok(AuthStep::Done(principal, data)) if principal.name() == self.principal.name() => {
                self.set_principal(principal)?;
                self.push(&auth(ReasonCode::Success, &method, data))
            }
            // DISCONNECT has neither 0x86 nor 0x88 (3.14.2.1).
            Err(ReasonCode::ServerBusy | ReasonCode::ServerUnavailable) => failed(ReasonCode::ServerBusy),
            Ok(AuthStep::Done(..)) | Err(_) => failed(ReasonCode::NotAuthorized),
        }
    }
}

fn auth(reason: ReasonCode, method: &MqttStr, authentication_data: Option<Bytes>) -> Packet {
    let authentication_method = Some(method.clone());
    let properties = AuthProperties { authentication_method, authentication_data, ..AuthProperties::default() };
    Packet::Auth(Auth { reason, properties })
}

fn refused(code: ReasonCode, detail: &str) -> Refusal {
    Refusal::answered(code, ProtocolVersion::V5, detail.to_owned())
}
