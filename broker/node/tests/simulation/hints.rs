//! A transient session gets messages that only hints can bring (docs/adr/0071-hinted-handoff.md).
//!
//! After most random faults the sender's stream brings them as well.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use covey_codec::QoS;
use covey_mqtt::session::{Connected, Ended, Event, Session as _};
use covey_node::Node;
use covey_types::GroupId;
use rand::seq::SliceRandom as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::message;
use crate::faults::{Fault, inject};
use crate::probes::{connect_transient, subscribe};
use crate::scheduler::now;
use crate::schedules::hand_over;
use crate::world::World;

const TOPIC: &str = "hinted";
/// Pause between two requests of a client.
const PAUSE: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

/// State of a publisher and its subscriber. Messages are numbered from 1.
#[derive(Default)]
struct Progress {
    subscribed: CancellationToken,
    acknowledged: AtomicU64,
    received: AtomicU64,
    is_over: CancellationToken,
}

/// The receiver is cut off from the sender and lags in meta. Then it is paused, and the sender is killed before it resumes.
pub(crate) fn run(world: &mut World) {
    world.calm_down();
    let mut ordinals = [0, 1, 2];
    ordinals.shuffle(&mut rand::rng());
    let ([sender, receiver, third], progress) = (ordinals, Arc::new(Progress::default()));
    hand_over(world, GroupId::META, third);
    world.machines[receiver].spawn(|(node, _)| progress.clone().receive(node));
    world.machines[sender].spawn(|(node, _)| progress.clone().publish(node));
    world.run_until("the first message has arrived", |_| progress.received.load(Relaxed) > 0);

    inject(world, Fault::CutPair, (receiver, sender), now() + 4 * SECOND);
    world.run_for(2 * SECOND);
    inject(world, Fault::HungDisk, (receiver, receiver), now() + SECOND / 2);
    world.run_for(SECOND);
    inject(world, Fault::Pause, (receiver, receiver), now() + 2 * SECOND);
    world.run_for(SECOND * 3 / 2);
    inject(world, Fault::Kill, (sender, sender), now());

    let acknowledged = progress.acknowledged.load(Relaxed);
    assert!(acknowledged > progress.received.load(Relaxed), "no message was acknowledged during the pause");
    world.run_until("the hints have arrived", |_| progress.received.load(Relaxed) >= acknowledged);
    progress.is_over.cancel();
}

impl Progress {
    async fn publish(self: Arc<Self>, node: Arc<Node>) {
        let connected = connect_transient(&node).await;
        self.subscribed.cancelled().await;
        loop {
            let number = self.acknowledged.load(Relaxed) + 1;
            connected.session.publish(message(number, TOPIC, QoS::AtLeastOnce, false), None).await;
            self.acknowledged.store(number, Relaxed);
            sleep(PAUSE).await;
        }
    }

    /// Repeats its SUBSCRIBE. Each SUBACK must follow the messages that were acknowledged before.
    async fn receive(self: Arc<Self>, node: Arc<Node>) {
        let Connected { session, mut events, .. } = connect_transient(&node).await;
        while !self.is_over.is_cancelled() {
            let owed = self.acknowledged.load(Relaxed);
            subscribe(&session, TOPIC).await;
            self.subscribed.cancel();
            while let Some(event) = events.try_recv() {
                let Event::Deliver(delivery) = event else { panic!("the subscriber was closed") };
                assert_eq!(delivery.message.payload, (self.received.fetch_add(1, Relaxed) + 1).to_string());
                session.acknowledge(delivery.packet_id.unwrap());
            }
            assert!(self.received.load(Relaxed) >= owed, "a SUBACK has overtaken message {owed}");
            sleep(PAUSE).await;
        }
        session.end(Ended { drop_will: true, expiry: None });
    }
}
