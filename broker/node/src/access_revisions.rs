//! The revisions of the access document that the nodes enforce. They differ while a change is on its way, and while a node cannot
//! enforce it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::network::Network;
use crate::publish::read_index::Rounds;

/// Time for the other nodes to answer. A CONNECT waits for at most two rounds.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Knows the revision of this node, and asks for those of the others.
#[derive(Debug)]
pub(crate) struct AccessRevisions {
    own: watch::Receiver<u64>,
    /// Thousands of sessions can ask at once, and their calls would keep renewals of the lease waiting.
    rounds: Rounds,
}

impl AccessRevisions {
    pub(crate) fn new(own: watch::Receiver<u64>) -> Arc<Self> {
        Arc::new(Self { own, rounds: Rounds::default() })
    }

    /// Returns the revision of this node; 0 if it has no document.
    pub(crate) fn own(&self) -> u64 {
        *self.own.borrow()
    }

    /// Resolves to the highest revision that another node reports after this call; 0 if none answers.
    pub(crate) fn highest_of_others(&self) -> impl Future<Output = u64> + use<> {
        self.rounds.next()
    }

    /// Asks the other nodes whenever a caller waits. Never returns.
    pub(crate) async fn run(self: Arc<Self>, network: Arc<Network>) {
        let round = || async {
            let reports = network.reports(TIMEOUT).await;
            reports.values().flatten().map(|report| report.access_revision).max().unwrap_or(0)
        };
        self.rounds.run(round).await;
    }
}
