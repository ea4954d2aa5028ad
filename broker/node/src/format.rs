//! The bytes of the frames between nodes, compared with recorded ones.
//!
//! `format.txt` has one line per sample: its name and its bytes in hexadecimal. A difference means that this version
//! does not understand the nodes of the versions before. Nothing rewrites the file: a new frame gets a new line by
//! hand, from the text that the failing test prints.

use bytes::Bytes;
use covey_codec::QoS;
use covey_core::shard::{Enqueue, Once, Operation, Outcome, Publication, Qos0Receivers, SenderSeq};
use covey_types::{InboxSeq, NodeEpoch, NodeId, OwnerEpoch, ShardId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::lease::{Grant, Renewal, Report, Verdict};
use crate::shard::{
    Flush, FromShard, HeldMember, HeldSession, Item, Qos0Receiver, Qos0ToMany, SharedDelivery, ToShard,
};
use crate::transient::{FromTransient, Numbered, ToTransient};
use crate::usage::{ShardUsage, Usage};

const NODE: NodeId = NodeId::new(0x0123_4567_89ab_cdef);
const OTHER: NodeId = NodeId::new(0xfedc_ba98_7654_3210);

/// Encoded samples.
#[derive(Default)]
struct Samples(Vec<String>);

impl Samples {
    /// Adds a sample, whose fields have distinct values, after checking that its bytes can be decoded.
    fn add<T: Serialize + DeserializeOwned>(&mut self, name: &str, value: &T) {
        let bytes = covey_core::encode(value);
        let back: T = postcard::from_bytes(&bytes).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(covey_core::encode(&back), bytes, "{name} changes when it is read and written");
        let hex = bytes.iter().fold(String::new(), |hex, byte| format!("{hex}{byte:02x}"));
        self.0.push(format!("{name} {hex}"));
    }
}

#[test]
fn frames_between_nodes_keep_their_bytes() {
    let mut samples = Samples::default();
    to_shard(&mut samples);
    from_shard(&mut samples);
    leases(&mut samples);
    to_transient(&mut samples);
    from_transient(&mut samples);
    let recorded: Vec<&str> = include_str!("format.txt").lines().collect();
    for line in samples.0.iter().filter(|line| !recorded.contains(&line.as_str())) {
        println!("{line}");
    }
    assert_eq!(samples.0, recorded, "the format has changed; the lines that are not recorded are printed above");
}

fn held() -> HeldSession {
    HeldSession { client: "client".into(), owner: OwnerEpoch::new(1000), window: 1001 }
}

fn flush() -> Flush {
    Flush { inbox: 1059, client: "client".into(), owner: OwnerEpoch::new(1060) }
}

fn once() -> Once {
    Once { key: "w:3:7".into(), number: 1002, floor: 1003 }
}

fn to_shard(samples: &mut Samples) {
    samples.add(
        "ToShard.Attach",
        &ToShard::Attach { shard: ShardId::new(300), node: NODE, epoch: NodeEpoch::new(1004), sessions: vec![held()] },
    );
    samples.add("ToShard.Open", &ToShard::Open(held()));
    let operation = Operation::NodeDown { node: OTHER, epoch: NodeEpoch::new(1005) };
    samples.add("ToShard.Call", &ToShard::Call { id: 1006, operation });
    let sender = SenderSeq { node: NODE, epoch: NodeEpoch::new(1007), number: 1008, floor: 1009 };
    let publication =
        Publication { qos: QoS::AtLeastOnce, expiry: Some(1010), retained_index: Some(1011), ..publication() };
    let enqueue = Enqueue { sender, publication };
    samples.add("ToShard.Enqueue", &ToShard::Enqueue(enqueue.clone()));
    samples.add("ToShard.Publish", &ToShard::Publish(enqueue));
    let qos0 = |receivers| ToShard::Qos0 {
        topic: "a/b".into(),
        publisher: Some("publisher".into()),
        retain: true,
        receivers,
        expiry: Some(1012),
        body: Bytes::from_static(b"body"),
    };
    samples.add("ToShard.Qos0", &qos0(Qos0Receivers::All));
    samples.add("ToShard.Qos0.SubscribedAtQos0", &qos0(Qos0Receivers::SubscribedAtQos0));
    let acknowledge = ToShard::Acknowledge {
        client: "client".into(),
        owner: OwnerEpoch::new(1013),
        sequences: [1014, 1015].map(InboxSeq::new).into(),
    };
    samples.add("ToShard.Acknowledge", &acknowledge);
    let member = HeldMember {
        share: "$share/g/a".into(),
        client: "client".into(),
        owner: OwnerEpoch::new(1051),
        window: 1052,
        number: Some(1058),
        unacknowledged: [1053, 1054].map(InboxSeq::new).into(),
    };
    samples.add("ToShard.OpenMember", &ToShard::OpenMember(member));
    let close =
        ToShard::CloseMember { share: "$share/g/a".into(), client: "client".into(), owner: OwnerEpoch::new(1055) };
    samples.add("ToShard.CloseMember", &close);
    samples.add("ToShard.Flushed", &ToShard::Flushed(flush()));
    samples.add("ToShard.Throttle", &ToShard::Throttle(true));
    let unsent = ToShard::Unsent { client: "client".into(), owner: OwnerEpoch::new(1061), first: InboxSeq::new(1062) };
    samples.add("ToShard.Unsent", &unsent);
}

fn from_shard(samples: &mut Samples) {
    samples.add("FromShard.Attached", &FromShard::Attached);
    samples.add("FromShard.Answer", &FromShard::Answer { id: 1016, outcome: Outcome::Known(true) });
    let outcome = Outcome::Enqueued { matched: 1017, accepted: 1018 };
    samples.add("FromShard.Enqueued", &FromShard::Enqueued { number: 1019, outcome });
    let item = Item {
        sequence: InboxSeq::new(1020),
        qos: QoS::ExactlyOnce,
        dup: true,
        retain: false,
        identifiers: vec![1021, 1022],
        expiry: Some(1023),
        body: Some(Bytes::from_static(b"body")),
    };
    let release = Item {
        sequence: InboxSeq::new(1024),
        qos: QoS::AtMostOnce,
        dup: false,
        retain: true,
        body: None,
        expiry: None,
        ..item.clone()
    };
    let shared = SharedDelivery {
        share: "$share/g/a".into(),
        number: 1056,
        client: "client".into(),
        owner: OwnerEpoch::new(1057),
        items: vec![item.clone()],
    };
    let items = vec![item, release];
    samples
        .add("FromShard.Deliver", &FromShard::Deliver { client: "client".into(), owner: OwnerEpoch::new(1025), items });
    let qos0 = FromShard::Qos0 {
        client: "client".into(),
        owner: OwnerEpoch::new(1026),
        retain: true,
        identifiers: vec![1027],
        expiry: Some(1028),
        body: Bytes::from_static(b"body"),
    };
    samples.add("FromShard.Qos0", &qos0);
    samples.add("FromShard.Lost", &FromShard::Lost { client: "client".into(), owner: OwnerEpoch::new(1029) });
    samples.add("FromShard.DeliverShared", &FromShard::DeliverShared(shared));
    samples.add("FromShard.Flush", &FromShard::Flush(flush()));
    samples.add("FromShard.Qos0ToMany", &FromShard::Qos0ToMany(qos0_to_many()));
}

fn qos0_to_many() -> Qos0ToMany {
    let receiver =
        Qos0Receiver { client: "client".into(), owner: OwnerEpoch::new(1063), retain: true, identifiers: vec![1064] };
    Qos0ToMany { receivers: vec![receiver], expiry: Some(1065), body: Bytes::from_static(b"body") }
}

fn renewal(usage: Usage) -> Renewal {
    let (epoch, reaches) = (NodeEpoch::new(1030), vec![NODE, OTHER]);
    Renewal { node: NODE, epoch, sequence: Some(1031), applied: 1032, reaches, usage }
}

fn grant(sequence: u64, verdict: Verdict) -> Grant {
    Grant { sequence: Some(sequence), verdict, usage: Usage::default() }
}

fn usage() -> Usage {
    let shards = [(ShardId::new(300), ShardUsage { index_bytes: 1061, is_full: true })].into();
    Usage { shards, has_pressure: false }
}

#[test]
fn a_version_without_usage_reads_the_frames_of_leases() {
    let renewal = crate::frame::encode(&renewal(usage()));
    let fields = crate::frame::decode::<(NodeId, NodeEpoch, u64, u64, Vec<NodeId>)>(&renewal).unwrap();
    assert_eq!(fields, (NODE, NodeEpoch::new(1030), 1031, 1032, vec![NODE, OTHER]));
    let grant = crate::frame::encode(&Grant { usage: usage(), ..grant(1035, Verdict::Refused) });
    assert_eq!(crate::frame::decode::<(u64, Verdict)>(&grant).unwrap(), (1035, Verdict::Refused));
}

#[test]
fn a_version_without_memory_pressure_reads_the_rest_of_the_usage() {
    for usage in [Usage::default(), usage()] {
        let grant = Grant { usage: Usage { has_pressure: true, ..usage.clone() }, ..grant(1035, Verdict::Refused) };
        let fields = crate::frame::decode(&crate::frame::encode(&grant)).ok();
        assert_eq!(fields, Some((1035_u64, Verdict::Refused, usage.shards)));
    }
}

fn leases(samples: &mut Samples) {
    samples.add("Renewal", &renewal(Usage::default()));
    samples.add("Renewal.usage", &renewal(usage()));
    let granted = Verdict::Granted { commit: 1033, leased: vec![OTHER, NODE], anew: true };
    samples.add("Grant.Granted", &grant(1034, granted));
    samples.add("Grant.Refused", &grant(1035, Verdict::Refused));
    samples.add("Grant.Ended", &grant(1036, Verdict::Ended));
    samples.add("Grant.usage", &Grant { usage: usage(), ..grant(1035, Verdict::Refused) });
    let usage = Usage { has_pressure: true, ..Usage::default() };
    samples.add("Grant.pressure", &Grant { usage, ..grant(1035, Verdict::Refused) });
    let report = Report { can_lead: true, reaches: vec![NODE], level: 3, cluster_level: 2, access_revision: 0 };
    samples.add("Report", &report);
    samples.add("Report.access", &Report { access_revision: 7, ..report });
}

fn publication() -> Publication {
    Publication {
        topic: "a/b".into(),
        qos: QoS::ExactlyOnce,
        retain: true,
        publisher: Some("publisher".into()),
        expiry: Some(1038),
        retained_index: Some(1037),
        once: Some(once()),
        body: Bytes::from_static(b"body"),
    }
}

fn to_transient(samples: &mut Samples) {
    samples.add("ToTransient.Hello", &ToTransient::Hello { node: NODE, epoch: NodeEpoch::new(1039) });
    let numbered = Numbered { number: 1040, message: publication() };
    samples.add("ToTransient.Message", &ToTransient::Message(Box::new(numbered)));
    let plain = Publication {
        qos: QoS::AtMostOnce,
        retain: false,
        retained_index: None,
        once: None,
        expiry: None,
        ..publication()
    };
    samples.add("ToTransient.Qos0", &ToTransient::Qos0(plain));
    samples.add("ToTransient.Sync", &ToTransient::Sync(1041));
    samples.add("ToTransient.Known", &ToTransient::Known(1042));
    samples.add("ToTransient.AfterHints", &ToTransient::AfterHints(1062));
}

fn from_transient(samples: &mut Samples) {
    let filters = vec![("a/+".into(), QoS::AtMostOnce), ("b".into(), QoS::AtLeastOnce), ("c".into(), QoS::ExactlyOnce)];
    samples.add(
        "FromTransient.State",
        &FromTransient::State { epoch: Some(NodeEpoch::new(1043)), change: 1044, filters, received: 1045 },
    );
    let change = FromTransient::Change { change: 1046, filter: "a/+".into(), qos: Some(QoS::AtLeastOnce) };
    samples.add("FromTransient.Change", &change);
    let gone = FromTransient::Change { change: 1047, filter: "a/+".into(), qos: None };
    samples.add("FromTransient.Change.gone", &gone);
    samples.add("FromTransient.Receipt", &FromTransient::Receipt { number: 1048, matched: 1049 });
    samples.add("FromTransient.Synced", &FromTransient::Synced(1050));
    samples.add("FromTransient.StatePart", &FromTransient::StatePart(vec![("a/+".into(), QoS::AtLeastOnce)]));
}
