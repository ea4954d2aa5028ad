//! Work that must not grow with the number of filters, or of SUBSCRIBEs that wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};

use covey_codec::QoS;
use covey_core::meta::Member;
use covey_core::subscriptions::Options;
use covey_types::{ConnectionId, NodeEpoch, NodeId};
use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;

use super::tests::Pair;
use super::{Filters, FromTransient, Incoming};

const FILTERS: usize = 5000;

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Relaxed);
    }
}

#[test]
fn the_answers_of_a_node_wake_no_subscribe_that_waits_for_a_dead_one() {
    let (incoming, over) = (Incoming::new(Filters::with_limit(0), Arc::new(|_| 0), || ()), CancellationToken::new());
    let (nodes @ [alive, dead], wakes) = ([1, 2].map(NodeId::new), Arc::new(Wakes::default()));
    let (waker, mut waiting) = (Waker::from(wakes.clone()), Vec::new());
    let mut context = Context::from_waker(&waker);
    for change in 1..=100 {
        waiting.push(incoming.known_by(&nodes, change).boxed());
        incoming.note_known(alive, change, &over);
        assert!(waiting.iter_mut().all(|one| one.poll_unpin(&mut context).is_pending()));
    }
    assert_eq!(wakes.0.load(Relaxed), 0);
    incoming.note_known(dead, 40, &over);
    assert_eq!(waiting.iter_mut().filter_map(futures::FutureExt::now_or_never).count(), 40);
}

#[tokio::test]
async fn the_filters_of_a_former_epoch_are_freed_on_another_thread() {
    let filters = Filters::with_limit(u64::MAX);
    let options = Options { qos: QoS::AtMostOnce, no_local: false, retain_as_published: false, identifier: None };
    for number in 0..FILTERS {
        filters.insert(&number.to_string().parse().unwrap(), ConnectionId::new(1), options);
    }
    let freed = -allocation_counter::measure(|| filters.reset(NodeEpoch::FIRST)).count_current;
    assert!(freed < 100 && filters.memory_use().used == 0, "{freed}");
}

#[tokio::test(start_paused = true)]
async fn the_filters_of_a_node_that_is_gone_are_freed_on_another_thread() {
    let pair = Pair::new(2).await;
    let filters = (0..FILTERS).map(|number| (number.to_string().into(), QoS::AtLeastOnce)).collect();
    pair.answer(&FromTransient::State { epoch: Some(NodeEpoch::new(2)), change: 2, filters, received: 0 }).await;
    let (peer, _) = pair.peers.wanting(&"7".parse().unwrap()).pop().unwrap();
    let gone = Member { ended: Some(NodeEpoch::new(2)), ..Member::default() };
    let freed = -allocation_counter::measure(|| peer.forget_if_gone(&gone)).count_current;
    assert!(freed < 100 && !peer.needs_receipts(), "{freed}");
}
