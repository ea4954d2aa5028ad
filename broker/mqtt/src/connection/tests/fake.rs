//! An in-memory node with rules and counters that the test controls.

use std::collections::HashMap;
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use covey_codec::{MqttStr, PacketId, QoS, ReasonCode};
use covey_contract::access::{CertificateName, OnDenial, Quotas};
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::budget::{Backlog, Budget, Overdraft};
use crate::connection::{AuthRequest, AuthStep, Denial, Denied, Guard, Principal};
use crate::events;
use crate::scheduler::Scheduler;
use crate::session::{ConnectRequest, Connected, Ended, Event, Message, Published, Session, Sessions, Subscription};

/// A call of a connection to its session.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Call {
    Publish(Box<Message>, Option<PacketId>),
    Release(PacketId),
    Subscribe(Vec<Subscription>),
    Unsubscribe(Vec<MqttStr>),
    Acknowledge(PacketId),
    Withhold(PacketId),
    Received(PacketId),
    End(Ended),
}

/// Recorded calls, and the replies that the test chose.
#[derive(Debug)]
pub(super) struct State {
    /// Requests for sessions, in order.
    pub(super) requests: Vec<ConnectRequest>,
    /// Calls of all sessions, in order.
    pub(super) calls: Vec<Call>,
    /// Deliveries that connections have reported as unsent.
    pub(super) unsent: Vec<PacketId>,
    /// Deliveries whose messages have gone to other members.
    pub(super) returned: Vec<PacketId>,
    /// Whether replies wait for [`Fake::complete`].
    pub(super) hold: bool,
    /// Gates of the calls made while `hold` was set; `None` once completed.
    pub(super) held: Vec<Option<oneshot::Sender<()>>>,
    /// Reason code with which sessions are refused.
    pub(super) refuse: Option<ReasonCode>,
    /// Time that `connect` takes.
    pub(super) connect_time: Duration,
    /// Session Present of new sessions.
    pub(super) present: bool,
    /// Messages that a resumed session has missed.
    pub(super) missed: u64,
    /// Filters of a resumed session.
    pub(super) filters: Vec<MqttStr>,
    /// Highest revision of the rules on other nodes.
    pub(super) access_revision: u64,
    /// Outcome of publishes.
    pub(super) published: Published,
    /// Whether packet ids of PUBREC and PUBREL are in use.
    pub(super) known: bool,
    /// Event channels, one per session, the newest last.
    events: Vec<events::Sender>,
}

#[derive(Debug)]
pub(super) struct Fake {
    state: Mutex<State>,
    serving: AtomicBool,
    /// If set, `has_room` returns `false`.
    full: AtomicBool,
    /// The result of `is_congested`.
    pub(super) congested: AtomicBool,
    /// Of all sessions, on a node with a budget of 1 MiB.
    pub(super) backlog: Backlog,
    /// The overdraft of that node.
    pub(super) overdraft: Overdraft,
    scheduler: Scheduler,
}

impl Default for Fake {
    fn default() -> Self {
        let state = State {
            requests: Vec::new(),
            calls: Vec::new(),
            unsent: Vec::new(),
            returned: Vec::new(),
            hold: false,
            held: Vec::new(),
            refuse: None,
            connect_time: Duration::ZERO,
            present: false,
            missed: 0,
            filters: Vec::new(),
            access_revision: 0,
            published: Published::Accepted,
            known: true,
            events: Vec::new(),
        };
        let overdraft = Overdraft::new(Budget::new(1 << 20));
        let (backlog, scheduler) = (Backlog::new(overdraft.clone(), "user"), Scheduler::new(1));
        let (serving, full) = (AtomicBool::new(true), AtomicBool::new(false));
        Self { state: Mutex::new(state), serving, full, congested: false.into(), backlog, overdraft, scheduler }
    }
}

impl Fake {
    pub(super) fn set<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.state.lock())
    }

    pub(super) fn set_serving(&self, serving: bool) {
        self.serving.store(serving, Ordering::SeqCst);
    }

    pub(super) fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::SeqCst);
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        self.state.lock().calls.clone()
    }

    pub(super) fn request(&self) -> ConnectRequest {
        self.state.lock().requests.last().cloned().unwrap()
    }

    pub(super) fn ended(&self) -> Vec<Ended> {
        let ended = |call| if let Call::End(ended) = call { Some(ended) } else { None };
        self.calls().into_iter().filter_map(ended).collect()
    }

    /// Releases the reply to the held call at index `number`.
    pub(super) fn complete(&self, number: usize) {
        self.state.lock().held[number].take().unwrap().send(()).unwrap();
    }

    /// Sends an event to the newest connection, and lets it run while many wait.
    pub(super) async fn tell(&self, event: Event) {
        assert!(self.state.lock().events.last().unwrap().offer(event, usize::MAX));
        if self.waiting_events() > 16 {
            tokio::task::yield_now().await;
        }
    }

    /// Asks the newest connection to close, behind the events that wait.
    pub(super) fn close(&self, why: crate::session::Close) {
        self.state.lock().events.last().unwrap().close(why);
    }

    /// Returns the number of events that the connection has not received.
    pub(super) fn waiting_events(&self) -> usize {
        self.state.lock().events.last().unwrap().waiting()
    }

    pub(super) fn drop_events(&self) {
        self.state.lock().events.clear();
    }

    fn answer<T: Send + 'static>(&self, call: Call, value: T) -> impl Future<Output = T> + Send + 'static + use<T> {
        let mut state = self.state.lock();
        state.calls.push(call);
        let gate = state.hold.then(|| {
            let (open, gate) = oneshot::channel();
            state.held.push(Some(open));
            gate
        });
        async move {
            if let Some(gate) = gate
                && gate.await.is_err()
            {
                std::future::pending::<()>().await;
            }
            value
        }
    }
}

/// Shared handle on the fake, which its sessions hold as well.
#[derive(Debug, Clone, Default)]
pub(super) struct Node(pub(super) Arc<Fake>);

impl Sessions for Node {
    type Session = FakeSession;

    fn is_serving(&self) -> bool {
        self.0.serving.load(Ordering::SeqCst)
    }

    fn scheduler(&self) -> &Scheduler {
        &self.0.scheduler
    }

    async fn highest_access_revision(&self) -> u64 {
        self.0.set(|state| state.access_revision)
    }

    async fn connect(&self, request: ConnectRequest) -> Result<Connected<FakeSession>, ReasonCode> {
        let time = self.0.set(|state| state.connect_time);
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        let mut state = self.0.state.lock();
        state.requests.push(request);
        if let Some(code) = state.refuse {
            return Err(code);
        }
        let (events, receiver) = events::channel();
        state.events.push(events);
        let session = FakeSession(Arc::clone(&self.0));
        let (session_present, missed, filters) = (state.present, state.missed, state.filters.clone());
        Ok(Connected { session_present, missed, filters, session, events: receiver, backlog: self.0.backlog.clone() })
    }
}

#[derive(Debug)]
pub(super) struct FakeSession(Arc<Fake>);

impl Session for FakeSession {
    fn has_room(&self, _: &Message) -> bool {
        !self.0.full.load(Ordering::SeqCst)
    }

    fn publish(
        &self,
        message: Message,
        packet_id: Option<PacketId>,
    ) -> impl Future<Output = Published> + Send + 'static {
        assert_ne!(message.topic, "panic", "requested by the test");
        super::take_time_if_slow(&message.topic);
        let published = self.0.state.lock().published;
        self.0.answer(Call::Publish(Box::new(message), packet_id), published)
    }

    /// A retained message pauses its client until its call is completed.
    fn publish_unanswered(&self, message: Message) -> Option<BoxFuture<'static, ()>> {
        let (pauses, done) = (message.retain, self.publish(message, None));
        pauses.then(|| done.map(drop).boxed())
    }

    fn release(&self, packet_id: PacketId) -> impl Future<Output = bool> + Send + 'static {
        let known = self.0.state.lock().known;
        self.0.answer(Call::Release(packet_id), known)
    }

    fn subscribe(&self, subscriptions: Vec<Subscription>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static {
        let granted = |wanted: &Subscription| match wanted.filter.split_once('/') {
            Some(("no-room", _)) => ReasonCode::QuotaExceeded,
            _ => ReasonCode::try_from(u8::from(wanted.qos)).unwrap(),
        };
        let grants = subscriptions.iter().map(granted).collect();
        self.0.answer(Call::Subscribe(subscriptions), grants)
    }

    fn unsubscribe(&self, filters: Vec<MqttStr>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static {
        let reasons = filters.iter().map(|_| ReasonCode::Success).collect();
        self.0.answer(Call::Unsubscribe(filters), reasons)
    }

    fn is_congested(&self) -> bool {
        self.0.congested.load(Ordering::SeqCst)
    }

    fn acknowledge_all(&self, packet_ids: &[PacketId]) {
        self.0.state.lock().calls.extend(packet_ids.iter().copied().map(Call::Acknowledge));
    }

    fn withhold(&self, packet_id: PacketId) {
        self.0.state.lock().calls.push(Call::Withhold(packet_id));
    }

    fn drop_if_returned(&self, packet_id: PacketId) -> bool {
        self.0.state.lock().returned.contains(&packet_id)
    }

    fn received(&self, packet_id: PacketId) -> impl Future<Output = bool> + Send + 'static {
        let known = self.0.state.lock().known;
        self.0.answer(Call::Received(packet_id), known)
    }

    fn report_unsent(&self, packet_ids: &[PacketId]) {
        self.0.state.lock().unsent.extend(packet_ids);
    }

    fn end(&self, ended: Ended) -> Option<BoxFuture<'static, ()>> {
        Some(Box::pin(self.0.answer(Call::End(ended), ())))
    }
}

/// Users with passwords, and topics and filters that are denied to all of them.
#[derive(Debug)]
pub(super) struct Rules {
    users: Mutex<HashMap<String, Vec<u8>>>,
    pub(super) denied: Mutex<Vec<String>>,
    /// User names, client ids and addresses that are banned.
    banned: Mutex<Vec<String>>,
    /// When the tokens of clients end.
    pub(super) ends: Mutex<Option<Instant>>,
    /// Address of the client that was authenticated last.
    pub(super) peer: Mutex<Option<IpAddr>>,
    revision: watch::Sender<u64>,
    quotas: Mutex<Option<Quotas>>,
    /// Action and topic of each denial that was recorded.
    pub(super) recorded: Mutex<Vec<String>>,
}

impl Default for Rules {
    fn default() -> Self {
        let users = HashMap::from(["ann", "of-sql"].map(|name| (name.to_owned(), b"secret".to_vec())));
        let denied = Mutex::new(vec!["denied".into()]);
        Self {
            users: Mutex::new(users),
            ends: Mutex::default(),
            denied,
            banned: Mutex::default(),
            peer: Mutex::default(),
            quotas: Mutex::default(),
            recorded: Mutex::default(),
            revision: watch::Sender::new(1),
        }
    }
}

impl Rules {
    pub(super) fn add_user(&self, name: &str) {
        self.users.lock().insert(name.to_owned(), b"secret".to_vec());
    }

    pub(super) fn remove_user(&self, name: &str) {
        self.users.lock().remove(name);
        self.revision.send_modify(|revision| *revision += 1);
    }

    pub(super) fn deny(&self, topic: &str) {
        self.denied.lock().push(topic.to_owned());
        self.revision.send_modify(|revision| *revision += 1);
    }

    pub(super) fn ban(&self, text: &str) {
        self.banned.lock().push(text.to_owned());
        self.revision.send_modify(|_| {});
    }

    pub(super) fn limit(&self, quotas: Quotas) {
        *self.quotas.lock() = Some(quotas);
        self.revision.send_modify(|revision| *revision += 1);
    }

    fn user(&self, name: &str) -> Arc<User> {
        Arc::new(User {
            name: name.to_owned(),
            ends: *self.ends.lock(),
            quotas: *self.quotas.lock(),
            denied: self.denied.lock().clone(),
        })
    }
}

#[derive(Debug)]
pub(super) struct User {
    name: String,
    ends: Option<Instant>,
    denied: Vec<String>,
    quotas: Option<Quotas>,
}

impl Principal for User {
    fn name(&self) -> &str {
        &self.name
    }

    fn ends(&self) -> Option<Instant> {
        self.ends
    }

    fn is_in_document(&self) -> bool {
        self.name != "of-sql"
    }

    fn has_rights(&self) -> bool {
        !self.denied.iter().any(|denied| denied == "everything")
    }

    fn own_bytes(&self) -> usize {
        if self.name == "of-token" { 50_000 } else { 0 }
    }

    fn quotas(&self) -> Option<Quotas> {
        self.quotas
    }

    fn may_publish(&self, _client_id: &str, topic: &str, _qos: QoS, _retain: bool) -> Result<(), Denied> {
        let on_denial = match topic {
            "ignored" => Some(OnDenial::Ignore),
            "fatal" => Some(OnDenial::Disconnect),
            _ => None,
        };
        let is_denied = self.denied.iter().any(|denied| denied == topic);
        if is_denied { Err(Denied { on_denial, ..Denied::default() }) } else { Ok(()) }
    }

    fn may_subscribe(&self, client_id: &str, filter: &str, qos: QoS) -> Result<(), Denied> {
        if filter.ends_with("up-to-qos-1") && qos > QoS::AtLeastOnce {
            return Err(Denied::default());
        }
        self.may_publish(client_id, filter, qos, false)
    }

    fn may_subscribe_in_part(&self, _client_id: &str, filter: &MqttStr, _qos: QoS) -> bool {
        filter.contains('+')
    }

    fn may_receive(&self, client_id: &str, topic: &MqttStr) -> bool {
        super::take_time_if_slow(topic);
        self.may_publish(client_id, topic, QoS::AtMostOnce, false).is_ok()
    }
}

impl Guard for Rules {
    type Principal = User;
    type Exchange = String;

    /// The method ASK: the client sends its name, is asked for its password, and is greeted.
    fn authenticate_step(
        &self,
        name: Option<String>,
        request: AuthRequest<'_>,
    ) -> Result<AuthStep<String, User>, ReasonCode> {
        match name {
            _ if request.method != "ASK" => Err(ReasonCode::BadAuthenticationMethod),
            None => Ok(AuthStep::Challenge(String::from_utf8_lossy(request.data).into(), "password?".into())),
            Some(name) if request.data == b"secret" => Ok(AuthStep::Done(self.user(&name), Some("hello".into()))),
            Some(_) => Err(ReasonCode::BadUserNameOrPassword),
        }
    }

    async fn authenticate(
        &self,
        username: Option<&str>,
        password: Option<&[u8]>,
        client_id: &str,
        peer: IpAddr,
        _certificate: &[CertificateName],
    ) -> Result<Arc<User>, ReasonCode> {
        *self.peer.lock() = Some(peer);
        let Some(name) = username else { return Ok(self.user("")) };
        assert_ne!(client_id, "panic", "requested by the test");
        let user = self.user(name);
        match client_id {
            "slow" => tokio::time::sleep(2 * super::SECOND).await,
            "unhurried" => tokio::time::sleep(super::SECOND / 10).await,
            _ => {}
        }
        if client_id == "not-yours" {
            return Err(ReasonCode::NotAuthorized);
        }
        let matches = self.users.lock().get(name).is_some_and(|known| Some(known.as_slice()) == password);
        if matches { Ok(user) } else { Err(ReasonCode::BadUserNameOrPassword) }
    }

    fn refresh(&self, principal: &Arc<User>, _client_id: &str) -> Option<Arc<User>> {
        let is_known = principal.name.is_empty() || self.users.lock().contains_key(&principal.name);
        is_known.then(|| self.user(&principal.name))
    }

    /// The database of `of-sql` has no deny for `cached`, and does not answer for the client id `outage`.
    async fn reload(&self, principal: &User, client_id: &str, _peer: IpAddr) -> bool {
        self.denied.lock().retain(|topic| principal.is_in_document() || topic != "cached");
        client_id != "outage"
    }

    fn ban_of(&self, username: &str, client_id: &str, peer: IpAddr) -> Option<String> {
        let peer = peer.to_string();
        self.banned.lock().iter().find(|banned| [username, client_id, &peer].contains(&banned.as_str())).cloned()
    }

    fn ban_of_address(&self, peer: IpAddr) -> Option<String> {
        let peer = peer.to_string();
        self.banned.lock().iter().find(|banned| **banned == peer).cloned()
    }

    fn record(&self, denial: Denial<'_>) {
        self.recorded.lock().push(format!("{} {}", denial.action, denial.topic));
    }

    fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }
}
