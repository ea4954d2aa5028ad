use covey_core::shard::End;
use covey_mqtt::budget::{Backlog, Overdraft};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::task::unconstrained;

use super::*;
use crate::shard::LeaderEnd;
use crate::shard::late_ends::claim_of;

#[tokio::test]
async fn a_claim_that_no_leader_has_got_leaves_nothing_behind() {
    let (node, epoch) = (NodeId::new(1), NodeEpoch::FIRST);
    let client = ShardClient::new(ShardId::new(0), node, FormatLevel::default(), 0);
    client.reset(Some(epoch));
    let claim = |_| claim_of("c");
    let pending = client.claim(claim, &AtomicU64::new(1), Instant::now(), client.turn_to_claim("p", "c").await);
    assert_eq!(client.state.lock().calls.len(), 1);
    assert!(client.withdraw("c".into(), &pending));
    assert!(client.state.lock().calls.is_empty());
}

#[tokio::test]
async fn claims_wait_while_the_leader_has_not_answered_many_withdrawals() {
    let level = FormatLevel::default();
    level.raise_to(FormatLevel::ORDERED_CLAIMS);
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), level, 0);
    client.reset(Some(NodeEpoch::FIRST));
    let (link, _unanswered) = mpsc::unbounded_channel();
    client.state.lock().link = Some(LinkSender::Remote(link));
    let connections = AtomicU64::new(1);
    while let Some(turn) = unconstrained(client.turn_to_claim("p", "c")).now_or_never() {
        let pending = client.claim(|_| claim_of("c"), &connections, Instant::now(), turn);
        assert!(client.withdraw("c".into(), &pending));
        assert!(client.state.lock().calls.len() < 10_000, "nothing bounds the withdrawals");
    }
    assert!(client.state.lock().calls.len() > 1000);
    client.state.lock().calls.pop_first();
    assert!(client.turn_to_claim("p", "c").now_or_never().is_some());
}

#[test]
fn the_window_takes_fewer_messages_while_they_match_many_inboxes() {
    let (client, epoch) =
        (ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0), NodeEpoch::FIRST);
    client.reset(Some(epoch));
    let fill_and_answer = |matched| {
        while client.full_window(Fill::Window).is_none() {
            let publication = crate::publish::message::of_broker(crate::publish::message::text("a"), "1".into());
            drop(client.enqueue(epoch, publication, Attempt::First, Fill::Window));
        }
        let numbers: Vec<u64> = client.state.lock().enqueues.keys().copied().collect();
        numbers
            .iter()
            .filter(|number| client.enqueued(epoch, **number, Outcome::Enqueued { matched, accepted: 1 }))
            .count()
    };
    let [first, broad, later, narrow] = [2500, 1, 1, 1].map(fill_and_answer);
    assert!(
        first > 30_000 && (25..30).contains(&broad) && later > broad && narrow == first,
        "{first} {broad} {later} {narrow}"
    );
}

/// A leader on another node that answers `Attach`, and whose link takes only the frames that the test receives.
struct SlowLeader(mpsc::UnboundedSender<(ToShard, Option<Charge>)>);

impl ShardDialer for SlowLeader {
    fn dial(self: Arc<Self>, _: ShardId, attach: ToShard) -> BoxFuture<'static, Option<Link>> {
        self.0.send((attach, None)).unwrap();
        let from = futures::stream::iter([FromShard::Attached]).chain(futures::stream::pending()).boxed();
        Box::pin(std::future::ready(Some(Link { to: LinkSender::Remote(self.0.clone()), from })))
    }
}

impl DeliverySink for SlowLeader {
    fn on_flush(&self, _: &Flush, _: oneshot::Sender<()>) {}

    fn percent_used(&self) -> usize {
        0
    }

    fn on_shard(&self, _: FromShard) -> Option<Acknowledgement> {
        None
    }

    fn on_shared(&self, _: &SharedDelivery) -> Vec<InboxSeq> {
        Vec::new()
    }

    fn on_overrun(&self) {}
}

#[tokio::test(start_paused = true)]
async fn changes_of_members_wait_for_a_slow_link_and_only_the_latest_are_sent() {
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0);
    client.reset(Some(NodeEpoch::FIRST));
    let (to, mut link) = mpsc::unbounded_channel();
    let leader = Arc::new(SlowLeader(to));
    tokio::spawn(client.clone().run(leader.clone(), leader));
    assert!(matches!(link.recv().await, Some((ToShard::Attach { .. }, _))));
    // 12 MB: more than the window takes.
    let shares: Vec<String> = (0..200).map(|number| format!("$share/{number}/{}", "a".repeat(60_000))).collect();
    for owner in (1..=5).map(OwnerEpoch::new) {
        for share in &shares {
            client.close_member(share, "c", OwnerEpoch::new(owner.get() - 1));
        }
        for (window, share) in [1, 2].into_iter().flat_map(|window| shares.iter().map(move |share| (window, share))) {
            client.open_member(share, "c", owner, window);
        }
    }
    // Those that fit into the window, and their ends.
    assert!((100..300).contains(&link.len()), "{} frames wait", link.len());

    let mut known = BTreeMap::new();
    while let Ok(Some((frame, _))) = tokio::time::timeout(Duration::from_secs(1), link.recv()).await {
        match frame {
            ToShard::OpenMember(held) => drop(known.insert(held.share, (held.owner.get(), held.window))),
            ToShard::CloseMember { share, owner, .. } => assert_eq!(known.remove(&share).unwrap().0, owner.get()),
            frame => panic!("{frame:?}"),
        }
    }
    assert_eq!(known.into_values().collect::<Vec<_>>(), [(5, 2); 200]);
}

#[test]
fn changes_of_members_wait_for_a_slow_leader_on_this_node() {
    let ((to, inbound), replies) = (mpsc::unbounded_channel(), mpsc::unbounded_channel().0);
    let link = LinkSender::Local(Arc::new(LeaderEnd::open(1, to, replies).unwrap()));
    let (mut members, share) = (Members::default(), format!("$share/{}/a", "g".repeat(60_000)));
    (0..1000).for_each(|_| members.open(&share, "c", OwnerEpoch::FIRST, 1, Some(&link)));
    assert!((100..150).contains(&inbound.len()), "{} frames wait", inbound.len());
    drop(inbound);
    assert_eq!(members.awaited_window().map(|window| window.used()), Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_gets_a_disconnect_before_the_messages_and_a_broken_connection_behind_them() {
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0);
    client.reset(Some(NodeEpoch::FIRST));
    let message = crate::publish::message::of_broker(crate::publish::message::text("a"), "1".into());
    drop(client.enqueue(NodeEpoch::FIRST, message, Attempt::First, Fill::Window));
    for (name, drop_will, expiry) in
        [("broken", false, None), ("disconnect", true, None), ("expiry", false, Some(1)), ("returned", false, None)]
    {
        drop(client.call(Operation::End(End { client: name.into(), owner: OwnerEpoch::FIRST, expiry, drop_will })));
    }
    let room = client.turn_to_claim("p", "returned").await;
    let until = Instant::now() + Duration::from_mins(1);
    let _pending = client.claim(|_| claim_of("returned"), &AtomicU64::new(1), until, room);
    let (to, mut link) = mpsc::unbounded_channel();
    let leader = Arc::new(SlowLeader(to));
    tokio::spawn(client.run(leader.clone(), leader));
    let mut resent = Vec::new();
    while let Ok(Some((frame, _))) = tokio::time::timeout(Duration::from_secs(1), link.recv()).await {
        match frame {
            ToShard::Call { operation: Operation::End(end), .. } => resent.push(String::from(end.client)),
            ToShard::Call { operation: Operation::Claim(_), .. } => resent.push("claim".into()),
            ToShard::Enqueue(_) => resent.push("message".into()),
            _ => {}
        }
    }
    assert_eq!(resent, ["disconnect", "expiry", "returned", "claim", "message", "broken"]);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_leader_counts_towards_the_expiry_of_a_message_3_3_2_5() {
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0);
    client.reset(Some(NodeEpoch::FIRST));
    let message = crate::publish::message::of_broker(crate::publish::message::text("a"), "1".into());
    for expiry in [Some(10), Some(2), None] {
        drop(client.enqueue(NodeEpoch::FIRST, Publication { expiry, ..message.clone() }, Attempt::First, Fill::Window));
    }
    tokio::time::advance(Duration::from_millis(4500)).await;
    let (to, mut link) = mpsc::unbounded_channel();
    let leader = Arc::new(SlowLeader(to));
    tokio::spawn(client.run(leader.clone(), leader));
    let mut resent = Vec::new();
    while let Ok(Some((frame, _))) = tokio::time::timeout(Duration::from_secs(1), link.recv()).await {
        if let ToShard::Enqueue(enqueue) = frame {
            resent.push(enqueue.publication.expiry);
        }
    }
    assert_eq!(resent, [Some(6), Some(0), None]);
}

struct NoLeader;

impl ShardDialer for NoLeader {
    fn dial(self: Arc<Self>, _: ShardId, _: ToShard) -> BoxFuture<'static, Option<Link>> {
        Box::pin(std::future::ready(None))
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_shard_keeps_no_request_of_a_client_that_has_gone_but_its_end() {
    let (client, budget) =
        (ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0), Budget::new(0));
    client.reset(Some(NodeEpoch::FIRST));
    let sink = Arc::new(SlowLeader(mpsc::unbounded_channel().0));
    tokio::spawn(client.clone().run(Arc::new(NoLeader), sink));
    let owner = OwnerEpoch::FIRST;
    let unsubscribe = || Operation::Unsubscribe { client: "c".into(), owner, filters: Vec::new() };
    let _awaited = client.call(unsubscribe());
    drop(client.call(unsubscribe()));
    drop(client.call_charged(Operation::Release { client: "c".into(), owner, packet: 1 }, budget.charge(1)));
    drop(client.call(Operation::End(End { client: "c".into(), owner, expiry: None, drop_will: false })));
    let kept = || (client.state.lock().calls.keys().copied().collect::<Vec<_>>(), budget.used());
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(kept(), (vec![1, 2, 3, 4], 1), "an election is over by then");
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(kept(), (vec![1, 4], 0));
}

#[tokio::test(start_paused = true)]
async fn a_question_about_a_member_is_given_up_when_its_shard_is_unreachable() {
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0);
    client.reset(Some(NodeEpoch::FIRST));
    tokio::spawn(client.clone().run(Arc::new(NoLeader), Arc::new(SlowLeader(mpsc::unbounded_channel().0))));
    let asked = client.has_subscription("c".into(), "$share/g/a".into());
    assert_eq!(tokio::time::timeout(Duration::from_secs(12), asked).await, Ok(None));
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(client.state.lock().calls.is_empty());
}

/// A leader that sends ten frames at once, each of which takes longer than a turn to handle. It counts those that are handled.
struct CostlyFrames(mpsc::UnboundedSender<(ToShard, Option<Charge>)>, AtomicU64);

impl ShardDialer for CostlyFrames {
    fn dial(self: Arc<Self>, _: ShardId, _: ToShard) -> BoxFuture<'static, Option<Link>> {
        let frames = (0..10).map(|_| FromShard::Lost { client: "c".into(), owner: OwnerEpoch::FIRST });
        let from = futures::stream::iter(frames).chain(futures::stream::pending()).boxed();
        Box::pin(std::future::ready(Some(Link { to: LinkSender::Remote(self.0.clone()), from })))
    }
}

impl DeliverySink for CostlyFrames {
    fn on_flush(&self, _: &Flush, _: oneshot::Sender<()>) {}

    fn percent_used(&self) -> usize {
        0
    }

    fn on_shard(&self, _: FromShard) -> Option<Acknowledgement> {
        std::thread::sleep(Duration::from_millis(3));
        self.1.fetch_add(1, Ordering::Relaxed);
        None
    }

    fn on_shared(&self, _: &SharedDelivery) -> Vec<InboxSeq> {
        Vec::new()
    }

    fn on_overrun(&self) {}
}

#[tokio::test]
async fn other_tasks_run_between_frames_that_take_long() {
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0);
    client.reset(Some(NodeEpoch::FIRST));
    let (to, _link) = mpsc::unbounded_channel();
    let leader = Arc::new(CostlyFrames(to, AtomicU64::new(0)));
    let mut running = std::pin::pin!(client.run(leader.clone(), leader.clone()));
    for handled in 1..=10 {
        assert!(futures::poll!(&mut running).is_pending());
        assert_eq!(leader.1.load(Ordering::Relaxed), handled);
    }
}

/// A link whose QoS 0 messages go to a crowded connection, so that the client yields after each.
struct Crowded {
    link: Mutex<Option<Link>>,
    backlog: Backlog,
    /// Messages that were delivered, and those that were dropped.
    counts: Mutex<(u32, u32)>,
}

impl ShardDialer for Crowded {
    fn dial(self: Arc<Self>, _: ShardId, _: ToShard) -> BoxFuture<'static, Option<Link>> {
        Box::pin(std::future::ready(self.link.lock().take()))
    }
}

impl DeliverySink for Crowded {
    fn on_flush(&self, _: &Flush, _: oneshot::Sender<()>) {}

    fn percent_used(&self) -> usize {
        0
    }

    fn on_shard(&self, _: FromShard) -> Option<Acknowledgement> {
        self.backlog.report_crowding();
        self.counts.lock().0 += 1;
        None
    }

    fn on_shared(&self, _: &SharedDelivery) -> Vec<InboxSeq> {
        Vec::new()
    }

    fn on_overrun(&self) {
        self.counts.lock().1 += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn qos_0_messages_that_have_held_a_link_up_for_a_second_are_dropped_until_it_is_empty() {
    let client = ShardClient::new(ShardId::new(0), NodeId::new(1), FormatLevel::default(), 0);
    client.reset(Some(NodeEpoch::FIRST));
    let ((to, _link), (leader, from)) = (mpsc::unbounded_channel(), futures::channel::mpsc::unbounded());
    let link = Mutex::new(Some(Link { to: LinkSender::Remote(to), from: from.boxed() }));
    let sink = Arc::new(Crowded {
        link,
        backlog: Backlog::new(Overdraft::new(Budget::new(1 << 20)), "user"),
        counts: Mutex::default(),
    });
    let _waiting = sink.backlog.admit_qos0(200_000);
    let mut running = std::pin::pin!(client.run(sink.clone(), sink.clone()));
    for (messages, counts) in [(100, (11, 89)), (5, (16, 89))] {
        for _ in 0..messages {
            let (owner, (client, retain, identifiers, expiry, body)) = (OwnerEpoch::FIRST, Default::default());
            leader.unbounded_send(FromShard::Qos0 { client, owner, retain, identifiers, expiry, body }).unwrap();
        }
        for _ in 0..20 {
            assert!(futures::poll!(&mut running).is_pending());
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert_eq!(*sink.counts.lock(), counts);
    }
}
