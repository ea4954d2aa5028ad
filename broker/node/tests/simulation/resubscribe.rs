//! A schedule in which a session changes a subscription several times without waiting for answers. The other clients have one
//! request at a time.
//!
//! The last request is a SUBSCRIBE, and a retained message is published meanwhile. The session has to get that message, as a live
//! copy or a retained one.

use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_mqtt::session::{Connected, Ended, Event, Session as _, Sessions as _, Subscription};
use covey_node::{Node, NodeSession};
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, Role, message};
use crate::connection::{subscription, text};
use crate::faults::move_leaders;
use crate::history::{MessageId, count, counted, next_number};
use crate::world::World;

/// Name of the count of rounds.
pub(crate) const ROUNDS: &str = "pipelined changes of a subscription";
/// Number of rounds in a seed.
const PER_SEED: u64 = 20;
/// No other session subscribes to it, so each UNSUBSCRIBE removes its route.
const TOPIC: &str = "resubscribed";
/// Time that both clients of a round have to connect.
const SETUP: Duration = Duration::from_millis(300);
/// Time after that in which the message is published and a fault comes, in milliseconds.
const RACE_MS: u64 = 60;

pub(crate) fn run(world: &mut World) {
    for round in 1..=PER_SEED {
        world.calm_down();
        let (id, nodes) = (next_number(), world.machines.len());
        let any_node = || rand::random_range(0..nodes);
        world.machines[any_node()].spawn(|(node, _)| subscribe(node, id));
        world.machines[any_node()].spawn(|(node, _)| publish(node, id));
        world.run_for(SETUP + up_to(RACE_MS));
        match rand::random_range(0..4) {
            0 => move_leaders(world),
            1 => world.network.break_streams(any_node(), 0.5),
            _ => {}
        }
        world.run_until("a session that has subscribed again has the retained message", |_| counted(ROUNDS) == round);
    }
}

fn up_to(millis: u64) -> Duration {
    Duration::from_millis(rand::random_range(0..millis))
}

async fn connect(node: &Node, number: usize, expiry: Duration) -> Connected<NodeSession> {
    let mut request = Client::new(number, Role::Leaver, QoS::AtLeastOnce).request(expiry, None);
    request.clean_start = true;
    node.sessions().connect(request).await.unwrap()
}

async fn publish(node: Arc<Node>, id: MessageId) {
    let at = Instant::now() + SETUP + up_to(RACE_MS);
    let publisher = connect(&node, usize::MAX, Duration::ZERO).await.session;
    sleep_until(at).await;
    publisher.publish(message(id, TOPIC, QoS::AtLeastOnce, true), None).await;
    publisher.end(Ended { drop_will: true, expiry: None });
}

/// Changes the subscription, and counts the round when the message arrives.
async fn subscribe(node: Arc<Node>, id: MessageId) {
    let (start, is_durable) = (Instant::now() + SETUP, rand::random_ratio(3, 4));
    let Connected { session, mut events, .. } =
        connect(&node, usize::MAX - 1, Duration::from_secs(is_durable.into())).await;
    session.subscribe(vec![subscription(TOPIC, QoS::AtLeastOnce)]).await;
    send_requests(&session, start).await;
    loop {
        let Some(Event::Deliver(delivery)) = events.recv().await else { panic!("the session has ended") };
        delivery.packet_id.into_iter().for_each(|packet| session.acknowledge(packet));
        if delivery.message.payload == id.to_string() {
            break;
        }
    }
    session.end(Ended { drop_will: true, expiry: None });
    count(ROUNDS);
}

/// Sends random requests some milliseconds apart, so that each can get an entry of its own. Returns when all have their answers.
async fn send_requests(session: &NodeSession, mut at: Instant) {
    let mut answers = Vec::new();
    for left in (0..rand::random_range(3..=4)).rev() {
        sleep_until(at).await;
        at += up_to(8);
        let wanted = subscription(TOPIC, QoS::AtLeastOnce);
        answers.push(match rand::random_range(0..6) {
            _ if left == 0 => session.subscribe(vec![wanted]).boxed(),
            0 => session.subscribe(vec![Subscription { qos: QoS::AtMostOnce, ..wanted }]).boxed(),
            1 | 2 => {
                session.subscribe(vec![Subscription { retain_handling: rand::random_range(0..2), ..wanted }]).boxed()
            }
            _ => session.unsubscribe(vec![text(TOPIC)]).boxed(),
        });
    }
    join_all(answers).await;
}
