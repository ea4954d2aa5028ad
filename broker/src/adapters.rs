//! Adapters: implements the traits of connections, the node, access control and the admin service with the access
//! rules, the metrics and the readiness checks.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::{MqttStr, Packet, QoS, ReasonCode};
use covey_contract::access::{CertificateName, Quotas};
use covey_contract::proto::{AccessStatus, ApplyAccessRequest, ListenerCertificate};
use covey_core::access::{Action, Decision};
use covey_log::space::Space;
use covey_mqtt::connection::{self, AuthRequest, AuthStep, Closed, Denial, Denied, Rejected};
use covey_node as node;
use covey_peer::Tls;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::access::{self, Access, AuthMethod, AuthResult, Principal, Source, SourceResult};
use crate::admin;
use crate::client_port::ClientPort;
use crate::metrics::{AclAction, AclResult, DropReason, Kicked, Metrics, PacketType, gauge_value};
use crate::readiness::Readiness;

/// Access control for connections.
#[derive(Debug, Clone)]
pub(crate) struct AccessGuard(pub(crate) Access);

impl connection::Guard for AccessGuard {
    type Principal = Principal;
    type Exchange = access::Exchange;

    async fn authenticate(
        &self,
        username: Option<&str>,
        password: Option<&[u8]>,
        client_id: &str,
        peer: IpAddr,
        certificate: &[CertificateName],
    ) -> Result<Arc<Principal>, ReasonCode> {
        let principal = self.0.authenticate(username, password, client_id, peer, certificate).await;
        principal.map_err(access::Failure::reason_code)
    }

    fn authenticate_step(
        &self,
        exchange: Option<Self::Exchange>,
        request: AuthRequest<'_>,
    ) -> Result<AuthStep<Self::Exchange, Principal>, ReasonCode> {
        self.0.authenticate_step(exchange, request).map_err(access::Failure::reason_code)
    }

    fn refresh(&self, principal: &Arc<Principal>, client_id: &str) -> Option<Arc<Principal>> {
        self.0.refresh(principal, client_id)
    }

    async fn reload(&self, principal: &Principal, client_id: &str, peer: IpAddr) -> bool {
        self.0.reload(principal, client_id, peer).await
    }

    fn ban_of(&self, username: &str, client_id: &str, peer: IpAddr) -> Option<String> {
        self.0.ban_of(username, client_id, peer)
    }

    fn ban_of_address(&self, peer: IpAddr) -> Option<String> {
        self.0.ban_of_address(peer)
    }

    fn revision(&self) -> watch::Receiver<u64> {
        self.0.revision()
    }

    fn record(&self, denial: Denial<'_>) {
        self.0.denials().record(denial);
    }
}

/// Returns a judge of wills that counts those which it refuses.
pub(crate) fn will_judge(access: Access, metrics: Arc<Metrics>) -> node::WillJudge {
    Arc::new(move |author, will| {
        let is_allowed = access.allows_will(author, will);
        if !is_allowed {
            metrics.messages.dropped.get(will.qos).get(DropReason::NotAllowed).inc();
        }
        is_allowed
    })
}

impl connection::Principal for Principal {
    fn name(&self) -> &str {
        Self::name(self)
    }

    fn ends(&self) -> Option<Instant> {
        Self::ends(self)
    }

    fn is_in_document(&self) -> bool {
        Self::is_in_document(self)
    }

    fn has_rights(&self) -> bool {
        Self::has_rights(self)
    }

    fn own_bytes(&self) -> usize {
        Self::own_bytes(self)
    }

    fn quotas(&self) -> Option<Quotas> {
        self.entry().quotas
    }

    fn may_publish(&self, client_id: &str, topic: &str, qos: QoS, retain: bool) -> Result<(), Denied> {
        // `Self::` names the inherent method in `access::users`, here and below.
        allowed(self, Self::may_publish(self, client_id, topic, qos, retain))
    }

    fn may_subscribe(&self, client_id: &str, filter: &str, qos: QoS) -> Result<(), Denied> {
        allowed(self, Self::may_subscribe(self, client_id, filter, qos))
    }

    fn may_subscribe_in_part(&self, client_id: &str, filter: &MqttStr, qos: QoS) -> bool {
        Self::may_subscribe_in_part(self, client_id, filter, qos)
    }

    fn may_receive(&self, client_id: &str, topic: &MqttStr) -> bool {
        Self::may_receive(self, client_id, topic)
    }
}

/// Rules count from 1 in texts for people, as in the answers of `covey can-i`.
fn allowed(principal: &Principal, decision: Decision) -> Result<(), Denied> {
    if decision.is_allowed() {
        return Ok(());
    }
    let on_denial = principal.on_denial(decision);
    let own = Denied { rule: decision.rule().map(|position| position + 1), acl: None, on_denial };
    let shared = decision.rule().and_then(|position| principal.shared_rule(position));
    Err(shared.map_or(own, |(acl, rule)| Denied { rule: Some(rule), acl: Some(acl.into()), on_denial }))
}

/// Counts the events of connections, the node and access control in the metrics.
#[derive(Debug, Clone)]
pub(crate) struct MetricsObserver(pub(crate) Arc<Metrics>);

impl connection::Observer for MetricsObserver {
    fn opened(&self) {
        self.0.clients.opened.inc();
    }

    fn closed(&self, reason: Closed) {
        self.0.clients.closed.get(reason).inc();
        match reason {
            Closed::TakenOver => self.0.sessions.kicked.get(Kicked::TakenOver).inc(),
            Closed::Revoked => self.0.sessions.kicked.get(Kicked::AclRevoked).inc(),
            _ => {}
        }
    }

    fn rejected(&self, reason: Rejected) {
        self.0.clients.rejected.get(reason).inc();
    }

    fn received(&self, packet: &Packet) {
        self.0.clients.packets_received.get(kind(packet)).inc();
        match packet {
            Packet::Publish(publish) => self.0.messages.publish_received.get(publish.qos).inc(),
            Packet::PubAck(_) => self.0.messages.acked.get(QoS::AtLeastOnce).inc(),
            Packet::PubComp(_) => self.0.messages.acked.get(QoS::ExactlyOnce).inc(),
            _ => {}
        }
    }

    fn sent(&self, packet: &Packet) {
        self.0.clients.packets_sent.get(kind(packet)).inc();
    }

    fn delivered(&self, qos: QoS) {
        self.0.clients.packets_sent.get(PacketType::Publish).inc();
        self.0.messages.publish_sent.get(qos).inc();
    }

    fn bytes_received(&self, bytes: usize) {
        self.0.clients.bytes_received.inc_by(bytes as u64);
    }

    fn bytes_sent(&self, bytes: usize) {
        self.0.clients.bytes_sent.inc_by(bytes as u64);
    }

    fn publish_denied(&self) {
        self.0.access.denied.get(AclAction::Publish).inc();
    }

    fn subscribe_denied(&self) {
        self.0.access.denied.get(AclAction::Subscribe).inc();
    }

    fn subscription_revoked(&self) {
        self.0.access.subscriptions_revoked.inc();
    }

    fn dropped_too_large(&self, qos: QoS) {
        self.0.messages.dropped.get(qos).get(DropReason::TooLarge).inc();
    }

    fn dropped_no_room(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::NoRoom).inc();
    }

    fn dropped_outdated(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::Outdated).inc();
    }

    fn dropped_expired(&self, qos: QoS) {
        self.0.messages.dropped.get(qos).get(DropReason::Expired).inc();
    }

    fn dropped_not_allowed(&self, qos: QoS) {
        self.0.messages.dropped.get(qos).get(DropReason::NotAllowed).inc();
    }
}

fn kind(packet: &Packet) -> PacketType {
    match packet {
        Packet::Connect(_) => PacketType::Connect,
        Packet::ConnAck(_) => PacketType::Connack,
        Packet::Publish(_) => PacketType::Publish,
        Packet::PubAck(_) => PacketType::Puback,
        Packet::PubRec(_) => PacketType::Pubrec,
        Packet::PubRel(_) => PacketType::Pubrel,
        Packet::PubComp(_) => PacketType::Pubcomp,
        Packet::Subscribe(_) => PacketType::Subscribe,
        Packet::SubAck(_) => PacketType::Suback,
        Packet::Unsubscribe(_) => PacketType::Unsubscribe,
        Packet::UnsubAck(_) => PacketType::Unsuback,
        Packet::PingReq => PacketType::Pingreq,
        Packet::PingResp => PacketType::Pingresp,
        Packet::Disconnect(_) => PacketType::Disconnect,
        Packet::Auth(_) => PacketType::Auth,
    }
}

impl access::Observer for MetricsObserver {
    fn authenticated(&self, result: AuthResult) {
        self.0.access.auth.get(result).inc();
    }

    fn checked(&self, method: AuthMethod, duration: Duration) {
        self.0.access.auth_duration.get(method).observe(duration.as_secs_f64());
    }

    fn decided(&self, action: Action, decision: Decision) {
        let action = match action {
            Action::Publish => AclAction::Publish,
            Action::Subscribe => AclAction::Subscribe,
        };
        let result = match decision {
            Decision::Allowed(_) => AclResult::Allow,
            Decision::Denied(_) => AclResult::Deny,
            Decision::NoMatch => AclResult::NoMatch,
        };
        self.0.access.checks.get(action).get(result).inc();
    }

    fn enforced(&self, revision: u64) {
        self.0.access.revision.set(gauge_value(revision));
        self.0.access.reload_timestamp.set(jiff::Timestamp::now().as_second());
    }

    fn load_failed(&self) {
        self.0.access.load_failures.inc();
    }

    fn source_asked(&self, source: Source, result: SourceResult) {
        self.0.access.source_queries.get(source).get(result).inc();
    }

    fn source_down(&self, source: Source, is_down: bool) {
        self.0.access.source_down.get(source).set(i64::from(is_down));
    }

    fn rejected(&self, revision: u64) {
        self.0.access.rejected_revision.set(gauge_value(revision));
    }
}

impl node::Observer for MetricsObserver {
    fn dropped_unreachable(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::PeerUnreachable).inc();
    }

    fn dropped_unrouted(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::PublishQueueFull).inc();
    }

    fn dropped_no_room(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::NoRoom).inc();
    }

    fn dropped_outdated(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::Outdated).inc();
    }

    fn dropped_slow(&self) {
        self.0.messages.dropped.get(QoS::AtMostOnce).get(DropReason::Qos0Slow).inc();
    }

    fn missed(&self, count: u64) {
        self.0.messages.dropped.get(QoS::AtLeastOnce).get(DropReason::QueueFull).inc_by(count);
    }

    fn expired(&self, count: u64) {
        self.0.messages.dropped.get(QoS::AtLeastOnce).get(DropReason::Expired).inc_by(count);
    }

    fn discarded(&self, count: u64) {
        self.0.messages.dropped.get(QoS::AtLeastOnce).get(DropReason::SessionEnded).inc_by(count);
    }

    fn acknowledged(&self, after: Duration) {
        self.0.messages.delivery_duration.observe(after.as_secs_f64());
    }

    fn returned(&self, offline: Duration) {
        self.0.sessions.offline_duration.observe(offline.as_secs_f64());
    }
}

/// The part of the status that does not come from the node.
#[derive(Debug, Clone)]
pub(crate) struct BrokerBackend {
    /// Enforced access rules.
    pub(crate) access: Access,
    /// Readiness checks.
    pub(crate) readiness: Readiness,
    /// Certificates of this node.
    pub(crate) tls: Tls,
    /// Data directory whose volume is measured.
    pub(crate) data: PathBuf,
    /// Ports for clients.
    pub(crate) ports: Vec<ClientPort>,
}

impl admin::AdminBackend for BrokerBackend {
    fn failing_checks(&self) -> Vec<String> {
        self.readiness.failing_texts()
    }

    fn is_draining(&self) -> bool {
        self.readiness.is_draining()
    }

    fn access(&self) -> AccessStatus {
        self.access.status()
    }

    fn apply_access(&self, request: ApplyAccessRequest) -> BoxFuture<'_, AccessStatus> {
        match request.changes {
            Some(changes) => Box::pin(self.access.apply_changes(changes)),
            None => Box::pin(self.access.apply(request.document)),
        }
    }

    fn certificates(&self) -> String {
        self.tls.revision()
    }

    fn listener_certificates(&self) -> Vec<ListenerCertificate> {
        self.ports.iter().filter_map(ClientPort::report).collect()
    }

    fn space(&self) -> Option<Space> {
        Space::read(&self.data).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_access_control_reports_is_in_its_series() {
        let metrics = Metrics::new("0", "0").unwrap();
        let observer: &dyn access::Observer = &MetricsObserver(metrics.clone());
        observer.authenticated(AuthResult::RateLimit);
        observer.checked(AuthMethod::PasswordHash, Duration::from_millis(2));
        observer.decided(Action::Publish, Decision::Denied(1));
        observer.enforced(7);
        observer.load_failed();
        observer.rejected(9);
        observer.source_asked(Source::Http, SourceResult::Busy);
        observer.source_down(Source::Jwks, true);
        let text = metrics.encode().unwrap();
        for line in [
            r#"mqtt_broker_auth_total{result="rate_limit"} 1"#,
            r#"mqtt_broker_auth_duration_seconds_count{method="password_hash"} 1"#,
            r#"mqtt_broker_acl_checks_total{action="publish",result="deny"} 1"#,
            "mqtt_broker_acl_revision 7",
            "mqtt_broker_acl_load_failures_total 1",
            "mqtt_broker_acl_rejected_revision 9",
            r#"mqtt_broker_auth_source_queries_total{result="busy",source="http"} 1"#,
            r#"mqtt_broker_auth_source_down{source="jwks"} 1"#,
            r#"mqtt_broker_auth_source_down{source="sql"} 0"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
    }
}
