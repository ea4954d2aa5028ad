//! The metrics of each part of the broker.

use covey_codec::QoS;
use covey_mqtt::connection::{Closed, Rejected};
use covey_node::MemoryKind;
use prometheus::{Error, Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::label::{
    AclAction, AclResult, Check, DropReason, Family, Family2, Kicked, PacketType, SessionKind, SessionState,
};
use super::register::{FAST, Registrar};
use crate::access::{AuthMethod, AuthResult, Source, SourceResult};

/// The node as a whole.
#[derive(Debug)]
pub struct Node {
    /// 1 while every readiness check holds.
    pub ready: IntGauge,
    /// 1 while the node is stopping.
    pub draining: IntGauge,
    /// 1 while the node is a member without a lease.
    pub fenced: IntGauge,
    /// 1 per readiness check that holds.
    pub readiness: Family<Check, IntGauge>,
    /// Seconds.
    pub event_loop_lag: Histogram,
    /// Panics of any task or thread.
    pub task_panics: IntCounter,
    /// Resident memory that no file backs.
    pub memory_anonymous_bytes: IntGauge,
    /// Bytes of it above which the node lowers its limits.
    pub memory_watermark_bytes: IntGauge,
    /// Seconds since the Unix epoch, by listener.
    certificate_expiry: IntGaugeVec,
    /// 1 or 0, by listener.
    certificate_unusable: IntGaugeVec,
}

impl Node {
    pub(super) fn new(make: &Registrar<'_>, version: &str, commit: &str) -> Result<Self, Error> {
        make.gauge_vec("info", "Version and commit of the broker; always 1.", &["version", "commit"])?
            .with_label_values(&[version, commit])
            .set(1);
        Ok(Self {
            ready: make.gauge("ready", "1 while every readiness check holds.")?,
            draining: make.gauge("draining", "1 while the broker is stopping and disconnects its clients.")?,
            fenced: make.gauge("fenced", "1 while the broker is a member without a lease and serves no clients.")?,
            readiness: make.gauges("readiness_check", "1 while the readiness check holds.")?,
            event_loop_lag: make.histogram(
                "event_loop_lag_seconds",
                "Seconds by which the runtime woke a timer task too late.",
                &[0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0],
            )?,
            task_panics: make.counter("task_panics_total", "Panics of tasks and threads.")?,
            memory_anonymous_bytes: make
                .gauge("memory_anonymous_bytes", "Bytes of resident memory that no file backs.")?,
            memory_watermark_bytes: make.gauge(
                "memory_watermark_bytes",
                "Bytes of anonymous memory above which the broker lowers its limits.",
            )?,
            certificate_unusable: make.gauge_vec(
                "tls_certificate_unusable",
                "1 while the TLS files of a listener are missing or not valid, else 0.",
                &["listener"],
            )?,
            certificate_expiry: make.gauge_vec(
                "tls_certificate_expiry_timestamp_seconds",
                "End of the validity of a listener's certificate, in seconds since the Unix epoch.",
                &["listener"],
            )?,
        })
    }

    /// Returns the gauge that is 1 while the TLS files of a listener are missing or not valid.
    pub fn certificate_unusable(&self, listener: &str) -> IntGauge {
        self.certificate_unusable.with_label_values(&[listener])
    }

    /// Returns the gauge of a listener's certificate. Its value is the end of validity in seconds since the Unix epoch.
    pub fn certificate_expiry(&self, listener: &str) -> IntGauge {
        self.certificate_expiry.with_label_values(&[listener])
    }
}

/// Connections of clients and their traffic.
#[derive(Debug)]
pub struct Clients {
    /// `mqtt.maxConnections` of the configuration.
    pub limit: IntGauge,
    /// Successful CONNACKs.
    pub opened: IntCounter,
    /// Connections that ended after their successful CONNACK.
    pub closed: Family<Closed, IntCounter>,
    /// Sockets closed without a successful CONNACK.
    pub rejected: Family<Rejected, IntCounter>,
    /// Packets decoded.
    pub packets_received: Family<PacketType, IntCounter>,
    /// Packets queued for clients, which includes those that a broken connection never sends.
    pub packets_sent: Family<PacketType, IntCounter>,
    /// Bytes read from sockets.
    pub bytes_received: IntCounter,
    /// Bytes written to sockets.
    pub bytes_sent: IntCounter,
    /// Connected clients, by listener and protocol.
    connections: IntGaugeVec,
}

impl Clients {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            limit: make.gauge("connections_limit", "Maximum number of connected clients.")?,
            opened: make.counter("connections_opened_total", "Clients that got a successful CONNACK.")?,
            closed: make.counters("connections_closed_total", "Connections that ended after CONNACK, by reason.")?,
            rejected: make.counters(
                "connections_rejected_total",
                "Sockets that were closed without a successful CONNACK, by reason.",
            )?,
            packets_received: make.counters("packets_received_total", "MQTT packets received from clients.")?,
            packets_sent: make.counters("packets_sent_total", "MQTT packets queued for clients.")?,
            bytes_received: make.counter("bytes_received_total", "Bytes received from clients.")?,
            bytes_sent: make.counter("bytes_sent_total", "Bytes sent to clients.")?,
            connections: make.gauge_vec("connections", "Number of connected clients.", &["listener", "protocol"])?,
        })
    }

    /// Returns the gauge of one listener's connected clients.
    pub fn listener(&self, listener: &str, protocol: &str) -> IntGauge {
        self.connections.with_label_values(&[listener, protocol])
    }
}

/// Transient sessions of this node, and durable sessions of the shards that this node leads.
#[derive(Debug)]
pub struct Sessions {
    /// Number of sessions.
    pub sessions: Family2<SessionState, SessionKind, IntGauge>,
    /// Connections ended by the server.
    pub kicked: Family<Kicked, IntCounter>,
    /// Seconds for which durable sessions were offline until their client resumed them, in the shards that this node leads.
    pub offline_duration: Histogram,
    /// Subscriptions of the durable sessions.
    pub subscriptions: IntGauge,
    /// Bytes that count against each limit of memory.
    pub memory_bytes: Family<MemoryKind, IntGauge>,
    /// Bytes at which refusals begin.
    pub memory_bytes_limit: Family<MemoryKind, IntGauge>,
}

impl Sessions {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            sessions: make.gauges2(
                "sessions",
                "Number of sessions: transient ones of this node, and durable ones of the shards that it leads.",
            )?,
            kicked: make
                .counters("sessions_kicked_total", "Connections closed by a takeover or a change of access rules.")?,
            offline_duration: make.histogram(
                "session_offline_duration_seconds",
                "Seconds for which a durable session was offline until its client resumed it.",
                &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0],
            )?,
            subscriptions: make.gauge(
                "subscriptions",
                "Number of subscriptions of the durable sessions of the shards that this node leads.",
            )?,
            memory_bytes: make.gauges(
                "session_memory_bytes",
                "Bytes of sessions, subscriptions, queue indexes and wills; of the fullest led shard if shards have limits.",
            )?,
            memory_bytes_limit: make.gauges(
                "session_memory_bytes_limit",
                "Bytes of sessions, subscriptions, queue indexes and wills at which refusals begin.",
            )?,
        })
    }
}

/// Application messages.
#[derive(Debug)]
pub struct Messages {
    /// PUBLISH packets decoded.
    pub publish_received: Family<QoS, IntCounter>,
    /// PUBLISH packets queued for clients.
    pub publish_sent: Family<QoS, IntCounter>,
    /// PUBACK (QoS 1) and PUBCOMP (QoS 2) packets received.
    pub acked: Family<QoS, IntCounter>,
    /// Messages not delivered to a session that they matched. Of messages that a full queue refuses or that expire in a
    /// queue the QoS is not known; they count as QoS 1.
    pub dropped: Family2<QoS, DropReason, IntCounter>,
    /// Messages queued in the durable sessions that this node leads.
    pub queued: IntGauge,
    /// Bytes of the same.
    pub queued_bytes: IntGauge,
    /// Publishes at QoS 1 and 2 that have waited for their acknowledgement for longer than the interval of sampling.
    pub publish_stalled: IntGauge,
    /// Seconds from a publish at QoS 1 or 2 to its acknowledgement.
    pub delivery_duration: Histogram,
    /// Retained messages of the cluster, as this node has applied them.
    pub retained: IntGauge,
    /// Bytes of the same.
    pub retained_bytes: IntGauge,
    /// `mqtt.maxRetainedBytes` of the configuration.
    pub retained_bytes_limit: IntGauge,
    /// Bytes that the connections of this node hold.
    pub buffered_bytes: IntGauge,
    /// Bytes above which the node slows them down.
    pub buffered_bytes_limit: IntGauge,
}

impl Messages {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            publish_received: make
                .counters("publish_received_total", "PUBLISH packets received from clients, duplicates included.")?,
            publish_sent: make
                .counters("publish_sent_total", "PUBLISH packets queued for clients, resends included.")?,
            acked: make.counters("acked_total", "PUBACK and PUBCOMP packets received from subscribers.")?,
            dropped: make.counters2(
                "messages_dropped_total",
                "Messages that were not delivered to a session that they matched, by reason.",
            )?,
            queued: make.gauge(
                "queued_messages",
                "Number of messages queued in the durable sessions of the shards that this node leads.",
            )?,
            queued_bytes: make.gauge(
                "queued_bytes",
                "Bytes of messages queued in the durable sessions of the shards that this node leads.",
            )?,
            publish_stalled: make.gauge(
                "publish_stalled",
                "Number of publishes at QoS 1 and 2 that have waited for their acknowledgement for more than two seconds.",
            )?,
            delivery_duration: make.histogram(
                "delivery_duration_seconds",
                "Seconds from a PUBLISH at QoS 1 or 2 until it can be acknowledged.",
                &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0],
            )?,
            retained: make.gauge("retained_messages", "Number of retained messages in the cluster.")?,
            retained_bytes: make.gauge("retained_bytes", "Bytes of the retained messages in the cluster.")?,
            retained_bytes_limit: make
                .gauge("retained_bytes_limit", "Maximum number of bytes of the retained messages in the cluster.")?,
            buffered_bytes: make
                .gauge("buffered_bytes", "Bytes of packets and messages that the connections of this node hold.")?,
            buffered_bytes_limit: make.gauge(
                "buffered_bytes_limit",
                "Buffered bytes above which the node pauses publishers and closes clients that are behind.",
            )?,
        })
    }
}

/// Queues of subscribers.
#[derive(Debug)]
pub struct Subscribers {
    /// Fill ratio of the fullest queue, by messages or bytes.
    pub fill_ratio_max: Gauge,
    /// Connected clients of durable sessions that read more slowly than others publish for them.
    pub slow: IntGauge,
}

impl Subscribers {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            fill_ratio_max: make
                .float("session_queue_fill_ratio_max", "Fill ratio of the fullest session queue; 1 is full.")?,
            slow: make.gauge(
                "slow_consumers",
                "Number of connected clients and shared subscriptions whose oldest message has waited over 30 seconds.",
            )?,
        })
    }
}

/// Authentication and authorization.
#[derive(Debug)]
pub struct Access {
    /// Authentications by result.
    pub auth: Family<AuthResult, IntCounter>,
    /// Seconds.
    pub auth_duration: Family<AuthMethod, Histogram>,
    /// Questions to the database, the HTTP service of users or the issuer of tokens.
    pub source_queries: Family2<Source, SourceResult, IntCounter>,
    /// 1 while one of them does not answer.
    pub source_down: Family<Source, IntGauge>,
    /// Decisions of the rules, also for wills and for subscriptions that are checked again.
    pub checks: Family2<AclAction, AclResult, IntCounter>,
    /// Publishes and filters denied to clients.
    pub denied: Family<AclAction, IntCounter>,
    /// Subscriptions removed after a change of the rules.
    pub subscriptions_revoked: IntCounter,
    /// Enforced revision; 0 means none.
    pub revision: IntGauge,
    /// Refused revision that is higher than the enforced one; 0 means none.
    pub rejected_revision: IntGauge,
    /// Distinct problems of documents that were refused.
    pub load_failures: IntCounter,
    /// Seconds since the Unix epoch; 0 if no document was loaded.
    pub reload_timestamp: IntGauge,
}

impl Access {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            auth: make.counters("auth_total", "Authentications of CONNECT packets, by result.")?,
            auth_duration: make.histograms(
                "auth_duration_seconds",
                "Seconds to check credentials, including the wait for a free worker.",
                &[0.0001, 0.001, 0.01, 0.05, 0.1, 0.5, 1.0, 3.0],
            )?,
            source_queries: make.counters2(
                "auth_source_queries_total",
                "Questions to the database, the HTTP service of users or the issuer of tokens, by source and result.",
            )?,
            source_down: make.gauges(
                "auth_source_down",
                "1 while the database, the HTTP service of users or the issuer of tokens does not answer.",
            )?,
            checks: make.counters2("acl_checks_total", "Decisions of access rules, by action and result.")?,
            denied: make.counters(
                "acl_denied_total",
                "PUBLISH packets and filters of SUBSCRIBE packets that access rules denied.",
            )?,
            subscriptions_revoked: make.counter(
                "acl_subscriptions_revoked_total",
                "Subscriptions that were removed because access rules changed.",
            )?,
            revision: make.gauge("acl_revision", "Revision of the enforced access document; 0 means none.")?,
            rejected_revision: make
                .gauge("acl_rejected_revision", "Refused revision above the enforced one; 0 means none.")?,
            load_failures: make.counter(
                "acl_load_failures_total",
                "Problems of access documents that were refused; the same problem counts once.",
            )?,
            reload_timestamp: make.gauge(
                "acl_reload_timestamp_seconds",
                "Time at which the enforced access document was loaded, in seconds since the Unix epoch.",
            )?,
        })
    }
}

/// The Raft groups of which this node is a replica; [`Group`] documents the metrics.
#[derive(Debug)]
pub struct Raft {
    has_leader: IntGaugeVec,
    is_leader: IntGaugeVec,
    term: IntGaugeVec,
    commit_index: IntGaugeVec,
    applied_index: IntGaugeVec,
    snapshot_index: IntGaugeVec,
    uncommitted: IntGaugeVec,
    leader_changes: IntCounterVec,
}

/// The metrics of one Raft group.
#[derive(Debug, Clone)]
pub struct Group {
    /// 1 while this node hears a leader and a majority of the voters.
    pub has_leader: IntGauge,
    /// 1 while this node leads the group.
    pub is_leader: IntGauge,
    /// Term as this node knows it.
    pub term: IntGauge,
    /// Log index of the last entry known to be committed.
    pub commit_index: IntGauge,
    /// Log index of the last applied entry.
    pub applied_index: IntGauge,
    /// Log index of the last checkpoint of the state; 0 without one.
    pub snapshot_index: IntGauge,
    /// Entries of the leader that are not committed; 0 on the other replicas.
    pub uncommitted: IntGauge,
    /// Changes of the leader that this node saw.
    pub leader_changes: IntCounter,
}

impl Raft {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        let gauge = |name: &str, help: &str| make.gauge_vec(name, help, &["group"]);
        Ok(Self {
            has_leader: gauge(
                "raft_has_leader",
                "1 while this node hears a leader of the group and a majority of its voters.",
            )?,
            is_leader: gauge("raft_is_leader", "1 while this node leads the group.")?,
            term: gauge("raft_term", "Term of the group as this node knows it.")?,
            commit_index: gauge(
                "raft_commit_index",
                "Log index of the last entry that this node knows to be committed.",
            )?,
            applied_index: gauge("raft_applied_index", "Log index of the last entry that this node has applied.")?,
            snapshot_index: gauge(
                "raft_snapshot_index",
                "Log index of the last checkpoint of the state; 0 without one.",
            )?,
            uncommitted: gauge(
                "raft_uncommitted_entries",
                "Number of entries of the leader that are not committed; 0 on other replicas.",
            )?,
            leader_changes: make.counter_vec(
                "raft_leader_changes_total",
                "Changes of the group's leader that this node saw.",
                &["group"],
            )?,
        })
    }

    /// Returns the metrics of a group. The first call creates its series.
    pub fn group(&self, group: &str) -> Group {
        let label = &[group];
        Group {
            has_leader: self.has_leader.with_label_values(label),
            is_leader: self.is_leader.with_label_values(label),
            term: self.term.with_label_values(label),
            commit_index: self.commit_index.with_label_values(label),
            applied_index: self.applied_index.with_label_values(label),
            snapshot_index: self.snapshot_index.with_label_values(label),
            uncommitted: self.uncommitted.with_label_values(label),
            leader_changes: self.leader_changes.with_label_values(label),
        }
    }

    /// Removes the series of a group of which this node no longer holds a replica.
    pub fn remove_group(&self, group: &str) {
        let label = &[group];
        // Fails where the series never existed.
        for gauges in [
            &self.has_leader,
            &self.is_leader,
            &self.term,
            &self.commit_index,
            &self.applied_index,
            &self.snapshot_index,
            &self.uncommitted,
        ] {
            gauges.remove_label_values(label).ok();
        }
        self.leader_changes.remove_label_values(label).ok();
    }
}

/// The members of the cluster, as this node sees them.
#[derive(Debug)]
pub struct Cluster {
    /// Members that this node heard within a lease, itself included.
    pub members_alive: IntGauge,
    /// Members of the cluster.
    pub members_configured: IntGauge,
    /// Shards whose leader this node has not found for ten seconds.
    pub shards_unreachable: IntGauge,
}

impl Cluster {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            members_alive: make
                .gauge("cluster_members_alive", "Number of members that this node hears, itself included.")?,
            members_configured: make.gauge("cluster_members_configured", "Number of members of the cluster.")?,
            shards_unreachable: make.gauge(
                "shards_unreachable",
                "Number of shards whose leader this node has not found for ten seconds.",
            )?,
        })
    }
}

/// The data volume.
#[derive(Debug)]
pub struct Storage {
    /// Bytes that the broker may still write.
    pub free_bytes: IntGauge,
    /// Bytes of the volume.
    pub capacity_bytes: IntGauge,
    /// Bytes of the log.
    pub log_bytes: IntGauge,
    /// Seconds of an fsync of the log.
    pub fsync_duration: Histogram,
}

impl Storage {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, Error> {
        Ok(Self {
            free_bytes: make
                .gauge("storage_free_bytes", "Bytes of the data volume that the broker may still write.")?,
            capacity_bytes: make.gauge("storage_capacity_bytes", "Bytes of the data volume.")?,
            log_bytes: make.gauge("storage_log_bytes", "Bytes of the log on the data volume.")?,
            fsync_duration: make.histogram(
                "storage_fsync_duration_seconds",
                "Seconds of an fsync of the log.",
                FAST,
            )?,
        })
    }
}
