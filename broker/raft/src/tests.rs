//! One replica without peers. The tests act as its leaders, and so reach states that depend on timing in a cluster.

use std::path::Path;

use covey_contract::proto;
use covey_log::segment::{self, Record};
use covey_rpc::Client;
use covey_types::Ordinal;
use futures::StreamExt as _;
use futures::future::pending;
use openraft::EntryPayload;
use tokio::time::{Instant, sleep};

use super::*;
use crate::raft::{
    Append, Command, Entry, LeaderId, LogId, StoredMembership, Vote, encode, encode_append, encode_entry,
};
use crate::state_store::{Applied, Step};

const GROUP: GroupId = GroupId::META;
/// Leader of every term.
const LEADER: NodeId = NodeId::new(2);
const MAX_LOG_BEHIND: u64 = 16 << 10;

/// A network on which no peer answers.
struct NoPeers;

impl Channels for NoPeers {
    fn channel(&self, _: NodeId, _: Ordinal, _: Purpose) -> BoxFuture<'_, Result<Client, ChannelError>> {
        Box::pin(pending())
    }

    fn ended(&self, _: NodeId, _: Ordinal) -> BoxFuture<'_, Result<(), ChannelError>> {
        Box::pin(pending())
    }
}

/// A state machine without state.
struct Stateless;

impl StateMachine for Stateless {
    fn apply(&mut self, _: u64, _: &Bytes, _: &mut Rows) -> Result<Bytes, StoreError> {
        Ok(Bytes::new())
    }

    fn on_readable(&mut self) {}

    fn load(
        &mut self,
        _: u64,
        _: &mut dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
    ) -> Result<(), StoreError> {
        Ok(())
    }
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: LEADER }, index)
}

fn blank(term: u64, index: u64) -> Entry {
    openraft::Entry { log_id: id(term, index), payload: EntryPayload::Blank }
}

fn open_log(dir: &Path) -> Log {
    let mut options = segment::Options::new(Arc::new(|error| panic!("{error}")));
    options.segment_bytes = 8 << 10;
    Log::open(&dir.join("log"), options).unwrap().0
}

async fn start(dir: &Path, log: &Log) -> RaftGroups {
    let machine: Box<dyn StateMachine> = Box::new(Stateless);
    let options = Options {
        node: NodeId::new(1),
        dir: dir.to_owned(),
        log: log.clone(),
        timing: Timing::default(),
        tuning: Tuning { max_log_behind: MAX_LOG_BEHIND, check_every: Duration::from_millis(20), ..Tuning::default() },
        storage: Storage::default(),
        channels: Arc::new(NoPeers),
        machines: vec![(GROUP, machine)],
        fatal: Arc::new(|_, reason| panic!("{reason}")),
        supervisor: Supervisor::new(|reason| panic!("{reason}")),
        shutdown: CancellationToken::new(),
    };
    RaftGroups::start(options).await.unwrap()
}

/// Sends a request as the leader of `term`. The replica must accept it.
async fn append(replica: &RaftGroups, term: u64, prev: Option<LogId>, entries: Vec<Entry>, commit: Option<LogId>) {
    let request = Append { vote: Vote::new_committed(term, LEADER), prev_log_id: prev, leader_commit: commit, entries };
    let group = replica.group(GROUP).unwrap();
    group.raft.append_entries(request).await.unwrap().unwrap();
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn uncommitted_entries_do_not_pin_the_log_after_a_heartbeat_with_a_later_commit() {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(dir.path());
    let replica = start(dir.path(), &log).await;
    append(&replica, 1, None, vec![blank(1, 0), blank(1, 1)], None).await;
    append(&replica, 2, None, Vec::new(), Some(id(2, 100))).await;
    eventually("the heartbeat did not raise the commit index", || replica.status(GROUP).commit == 100).await;
    // Another group moves the end of the log away.
    for first_index in 0..6 {
        let entries = vec![Bytes::from(vec![0_u8; 8 << 10])];
        log.write(vec![Record::Entries { group: 9, first_index, entries }]).await.unwrap();
    }
    let is_free = || log.pinned(MAX_LOG_BEHIND).iter().all(|pin| pin.group != GROUP.get());
    eventually("the entries hold their segment", is_free).await;
    assert_eq!(log.group(GROUP.get()).read(0..u64::MAX, usize::MAX).unwrap().len(), 2);
    replica.stop().await;
    log.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_engine_keeps_nothing_of_the_streams_that_its_leader_has_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(dir.path());
    let replica = start(dir.path(), &log).await;
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    let engine = replica.group(GROUP).unwrap().raft.clone();
    #[expect(clippy::disallowed_methods, reason = "the test blocks this task alone")]
    let block = move |_: &_| _ = tokio::task::block_in_place(|| blocked.recv());
    engine.external_request(block).await.unwrap();

    let entry = openraft::Entry { log_id: id(1, 0), payload: EntryPayload::Normal(Command(vec![0; 1000].into())) };
    let vote = Vote::new_committed(1, LEADER);
    let payload =
        encode_append(&Append { vote, prev_log_id: None, leader_commit: None, entries: vec![entry] }).unwrap();
    let request =
        proto::RaftRequest { group: GROUP.get().into(), to: 1, payload: payload.clone(), ..Default::default() };
    let mut answers = replica.serve_append(futures::stream::iter([Ok(request)]).boxed());
    assert!(tokio::time::timeout(Duration::from_millis(200), answers.next()).await.is_err());
    drop(answers);
    assert!(payload.is_unique());
    drop((unblock, engine));
    replica.stop().await;
    log.close();
}

/// Writes a state whose position is `last`, as the installation of a snapshot does.
fn write_state(dir: &Path, last: LogId) {
    let store = StateStore::open(dir, 1000, mpsc::channel(1).0).unwrap().group(GROUP).unwrap();
    let applied = Applied { last: Some(last), membership: StoredMembership::default() };
    store.collect(Step { changes: &mut Rows::new(), applied: &applied, entry_bytes: 0, row_bytes: None });
    store.checkpoint().unwrap();
}

#[tokio::test]
async fn a_replica_follows_after_a_crash_between_a_snapshot_and_its_purge() {
    let snapshot = id(2, 10);
    // Term and last index of the log, and its last index after the start. Only the log of term 2 agrees with the snapshot.
    for (term, last, expected) in [(3, 5, 10), (3, 12, 10), (1, 12, 10), (2, 12, 12)] {
        let dir = tempfile::tempdir().unwrap();
        let (log, group) = (open_log(dir.path()), GROUP.get());
        let entries = (0..=last).map(|index| encode_entry(&blank(term, index)).unwrap()).collect();
        let vote = Record::Vote { group, data: encode(&Vote::new_committed(4, LEADER)).unwrap() };
        log.write(vec![Record::Entries { group, first_index: 0, entries }, vote]).await.unwrap();
        write_state(dir.path(), snapshot);

        let replica = start(dir.path(), &log).await;
        assert_eq!(log.group(group).last_index(), Some(expected), "the log ended at {last} in term {term}");
        append(&replica, 4, Some(snapshot), vec![blank(4, 11)], Some(id(4, 11))).await;
        eventually("the next entry is not applied", || replica.status(GROUP).applied == 11).await;
        replica.stop().await;
        log.close();
    }
}
