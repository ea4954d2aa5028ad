//! Failures of a leader, and of its successor at each step of a transfer. The election timeout is too long to help.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_contract::config::Raft as Timing;
use covey_contract::proto::RaftRequest;
use covey_raft::ChangeError;
use covey_types::NodeId;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{GROUP, TestCluster, command, eventually, quiet};
use crate::network::{Net, VOTE};

/// Time in which the group has to serve again. It is below the election timeout.
const LIMIT: Duration = Duration::from_secs(6);
/// Kind of a Pre-Vote.
const PRE_VOTE: u32 = 3;
/// Time in which each of two voters has had all its turns.
const ALL_TURNS: Duration = Duration::from_secs(1);

/// Three nodes that watch each other, by their roles.
struct Handover {
    cluster: TestCluster,
    leader: u64,
    /// Its id is above that of `third`.
    successor: u64,
    third: u64,
    /// Term of `leader`.
    term: u64,
}

impl Handover {
    async fn new() -> Self {
        let mut cluster = TestCluster::new(quiet());
        let [heartbeat, election_min, election_max] = [1, 8, 9].map(Duration::from_secs);
        cluster.timing = Timing { heartbeat, election_min, election_max };
        cluster.form().await;
        cluster.write(GROUP, command(1, 1, 0)).await;
        let leader = cluster.leader(GROUP).await;
        cluster.converged(GROUP).await;
        // Each group begins to watch by itself, once it knows the members.
        let by_all_groups = |clones: &&Arc<()>| Arc::strong_count(clones) > cluster.groups.len();
        let pairs = || cluster.net.watching.read().values().filter(by_all_groups).count();
        eventually("the voters do not watch each other", || pairs() == 6).await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        let term = cluster.cluster(leader).status(GROUP).term;
        Self { cluster, leader, successor: others[1], third: others[0], term }
    }

    async fn transfer(&self) -> Result<(), ChangeError> {
        self.cluster.cluster(self.leader).transfer_leader(GROUP, NodeId::new(self.successor)).await
    }

    /// Begins the transfer, and cuts the successor off when the leader has resigned and `voters` have voted.
    async fn fail_after_votes_of(&self, voters: &[u64]) {
        let known = |id| *self.cluster.cluster(id).leadership(GROUP).borrow();
        let is_reached = || !known(self.leader).ours && voters.iter().all(|id| known(*id).term > self.term);
        tokio::select! {
            result = self.transfer() => unreachable!("the transfer has ended with {result:?}"),
            () = eventually("the transfer does not proceed", is_reached) => self.cluster.net.cut(self.successor),
        }
        self.demand_a_leader_after(self.term).await;
    }

    /// Lets both followers lose the leader by this fault, and loses the Pre-Votes of all their turns.
    async fn spoil_all_turns(&self, fault: impl FnOnce(&Net)) {
        let net = &self.cluster.net;
        net.lost_calls.write().extend([(self.successor, self.third), (self.third, self.successor)]);
        fault(net);
        sleep(ALL_TURNS).await;
        net.lost_calls.write().clear();
    }

    /// Sends node `to` a request of a candidate with the highest id, whose log ends at this index. The lease of `leader` does not count for a vote.
    async fn forge(&self, kind: u32, to: u64, term: u64, last_index: u64) {
        let (leader, candidate) = ((self.term, NodeId::new(self.leader)), (term, NodeId::new(9)));
        let request = ((candidate, false), Some((leader, last_index)), Some((leader, true)));
        let payload = postcard::to_extend(&request, Vec::new()).unwrap().into();
        let request = RaftRequest { group: GROUP.get().into(), from: 9, to, kind, payload };
        self.cluster.cluster(to).serve_raft(request).await.unwrap();
    }

    async fn demand_a_leader_after(&self, term: u64) {
        let is_new = |id| self.cluster.cluster(id).status(GROUP).term > term;
        let serves = async {
            loop {
                let leader = self.cluster.cluster(self.cluster.leader_where(GROUP, is_new).await);
                // Two voters may have won one after the other.
                if leader.propose(GROUP, command(2, 1, 0)).await.is_ok() {
                    return;
                }
            }
        };
        timeout(LIMIT, serves).await.expect("the voters have waited for the election timeout");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_gone_is_replaced_before_the_election_timeout() {
    let it = Handover::new().await;
    it.cluster.net.cut(it.leader);
    it.demand_a_leader_after(it.term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_does_not_resign_for_a_voter_that_has_just_failed() {
    let it = Handover::new().await;
    it.cluster.net.cut(it.successor);
    // Its last answer is then too old for a transfer, but it does not count as silent yet.
    sleep(it.cluster.timing.heartbeat).await;
    assert_eq!(it.transfer().await, Err(ChangeError::Behind(NodeId::new(it.successor))));
    assert!(it.cluster.cluster(it.leader).leadership(GROUP).borrow().ours);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_successor_that_fails_before_its_campaign_is_replaced() {
    let it = Handover::new().await;
    it.cluster.net.lost_calls.write().insert((it.leader, it.successor));
    it.fail_after_votes_of(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_that_fails_with_all_votes_is_replaced() {
    let it = Handover::new().await;
    it.cluster.net.lost_replies.write().insert(it.successor);
    it.fail_after_votes_of(&[it.leader, it.third]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_that_fails_with_the_vote_of_the_former_leader_is_replaced() {
    let it = Handover::new().await;
    it.cluster.net.lost_replies.write().insert(it.successor);
    it.cluster.net.lost_calls.write().insert((it.successor, it.third));
    it.fail_after_votes_of(&[it.leader]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_that_fails_without_the_vote_of_the_former_leader_is_replaced() {
    let it = Handover::new().await;
    it.cluster.net.lost_replies.write().insert(it.successor);
    it.cluster.net.lost_calls.write().insert((it.successor, it.leader));
    it.fail_after_votes_of(&[it.third]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_that_returns_follows_the_next_leader() {
    let it = Handover::new().await;
    it.cluster.net.lost_calls.write().extend([(it.successor, it.leader), (it.successor, it.third)]);
    it.fail_after_votes_of(&[it.successor]).await;
    let known = |id| it.cluster.cluster(id).status(GROUP);
    let term = known(it.third).term;
    it.cluster.net.lost_calls.write().clear();
    it.cluster.net.heal();
    eventually("the candidate has no leader", || known(it.successor).leader.is_some()).await;
    assert_eq!(known(it.successor).term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_a_candidate_of_its_own_term_deposes_campaigns_again() {
    let it = Handover::new().await;
    it.forge(VOTE, it.leader, it.term, u64::MAX).await;
    it.demand_a_leader_after(it.term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_heard_after_the_end_of_its_pings_is_replaced_when_its_streams_end() {
    let mut it = Handover::new().await;
    let pairs = [it.successor, it.third].map(|follower| (follower, it.leader));
    // The leader then stays suspected for its lease, which is long here.
    it.spoil_all_turns(|net| net.unwatched.write().extend(pairs)).await;
    it.cluster.write(GROUP, command(1, 2, 0)).await;
    it.cluster.converged(GROUP).await;
    it.cluster.stop(it.leader).await;
    it.demand_a_leader_after(it.term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_whose_requests_are_lost_campaigns_again() {
    let it = Handover::new().await;
    it.cluster.net.lost_votes.store(2, Ordering::Relaxed);
    it.cluster.net.cut(it.leader);
    it.demand_a_leader_after(it.term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_that_never_gets_a_vote_raises_the_term_only_a_few_times() {
    let it = Handover::new().await;
    it.cluster.net.lost_votes.store(usize::MAX, Ordering::Relaxed);
    it.cluster.net.cut(it.leader);
    let raised = || [it.successor, it.third].map(|id| it.cluster.cluster(id).status(GROUP).term - it.term);
    eventually("no voter has started a second election", || raised().iter().any(|terms| *terms >= 2)).await;
    sleep(2 * ALL_TURNS).await;
    assert!(raised().iter().all(|terms| *terms <= 5), "{:?}", raised());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_gives_its_vote_a_head_start_on_the_next_pre_vote_of_that_candidate() {
    let it = Handover::new().await;
    it.spoil_all_turns(|net| net.cut(it.leader)).await;
    it.forge(VOTE, it.third, it.term + 1, u64::MAX).await;
    let asked = Instant::now();
    it.forge(PRE_VOTE, it.third, it.term + 2, u64::MAX).await;
    assert!(asked.elapsed() >= Duration::from_millis(50), "{:?}", asked.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_campaigns_if_its_candidate_asks_again_with_an_older_log() {
    let it = Handover::new().await;
    it.spoil_all_turns(|net| net.cut(it.leader)).await;
    it.forge(VOTE, it.third, it.term + 1, u64::MAX).await;
    it.forge(PRE_VOTE, it.third, it.term + 2, 0).await;
    it.demand_a_leader_after(it.term + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_whose_turns_are_over_campaigns_if_a_candidate_shows_an_older_log() {
    let it = Handover::new().await;
    it.spoil_all_turns(|net| net.cut(it.leader)).await;
    it.forge(PRE_VOTE, it.third, it.term + 1, 0).await;
    it.demand_a_leader_after(it.term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_transfers_at_once_the_second_is_refused() {
    let it = Handover::new().await;
    let leader = it.cluster.cluster(it.leader);
    let results = tokio::join!(biased; it.transfer(), leader.transfer_leader(GROUP, NodeId::new(it.third)));
    assert!(matches!(results, (Ok(()), Err(ChangeError::NotLeader(_)))), "{results:?}");
}
