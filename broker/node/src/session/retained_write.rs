//! The write of a retained publish, which later QoS 0 publishes of its topic can share (docs/adr/0059-superseded-writes.md).
//!
//! A topic takes one write per commit. If the next publishes of the session are for it too, only the newest is stored, and the others
//! are *superseded*. All of them are routed, in order.

use covey_codec::QoS;
use covey_core::retained::Outcome;
use covey_mqtt::session::Message;
use covey_types::Knob;
use futures::future::{FutureExt as _, Shared};
use tokio::sync::oneshot;

use super::publish_queue::QueuedPublish;

/// Most messages that one write supersedes. Its own is routed behind them, and the next write of the topic should not overtake it.
const MAX_SUPERSEDED: Knob = Knob::new(512, 2);

/// A write that was requested for a publish.
#[derive(Debug)]
pub(super) struct RetainedWrite {
    stored: Shared<oneshot::Receiver<(u64, Outcome)>>,
    /// True if it stores a newer message instead.
    is_superseded: bool,
}

impl RetainedWrite {
    /// Requests the write for a message, and shares it with those of the `waiting` publishes that need none of their own. `store` gets the
    /// newest of them, and `None` if the message itself is to be stored.
    pub(super) fn request<'a>(
        message: &Message,
        waiting: impl Iterator<Item = &'a mut QueuedPublish>,
        store: impl FnOnce(Option<&Message>) -> oneshot::Receiver<(u64, Outcome)>,
    ) -> Self {
        // The newest one must pass no other publish. If that had to wait, it would be stored and then routed late, or never.
        let mut sharing: Vec<_> = waiting
            .take(if may_share(message) { MAX_SUPERSEDED.get() } else { 0 })
            .take_while(|later| later.message.topic == message.topic && may_share(&later.message) && !later.is_alone())
            .collect();
        for later in &mut sharing {
            later.fix_expiry();
        }
        let stored = store(sharing.last().map(|newest| &newest.message)).shared();
        let is_superseded = !sharing.is_empty();
        for (age, later) in sharing.into_iter().rev().enumerate() {
            later.write = Some(Self { stored: stored.clone(), is_superseded: age > 0 });
        }
        Self { stored, is_superseded }
    }

    /// Waits for the retained index and the outcome; `None` if the epoch ends first. A superseded message gets the index before that of the
    /// write. So its live copies count as older than the stored message, and as no older than the one that it replaces.
    pub(super) async fn outcome(self) -> Option<(u64, Outcome)> {
        let (index, outcome) = self.stored.await.ok()?;
        Some((index.saturating_sub(self.is_superseded.into()), outcome))
    }
}

/// A deletion has its own write: it must succeed also when a message would be refused.
fn may_share(message: &Message) -> bool {
    message.retain && message.qos == QoS::AtMostOnce && !message.payload.is_empty()
}

#[cfg(test)]
mod tests {
    use covey_codec::packet::PublishProperties;

    use super::*;
    use crate::publish::message;

    fn retained(topic: &str, payload: &str) -> Message {
        let (topic, payload) = (message::text(topic), payload.to_owned().into());
        Message { topic, payload, qos: QoS::AtMostOnce, retain: true, properties: PublishProperties::default() }
    }

    /// Stores the first message at index 9. Returns the stored payload, and the index of each message; 0 if it has no write yet.
    fn store_first(messages: &[Message]) -> (String, Vec<u64>) {
        let mut queue: Vec<_> =
            messages.iter().map(|message| QueuedPublish::new(message.clone(), "c", None).0).collect();
        let mut payload = String::new();
        queue[0].write = Some(RetainedWrite::request(&messages[0], queue.iter_mut().skip(1), |newest| {
            payload = String::from_utf8_lossy(&newest.unwrap_or(&messages[0]).payload).into();
            let (answer, stored) = oneshot::channel();
            answer.send((9, Outcome::Stored)).unwrap();
            stored
        }));
        let index = |write: RetainedWrite| write.outcome().now_or_never().flatten().unwrap().0;
        (payload, queue.into_iter().map(|publish| publish.write.map_or(0, index)).collect())
    }

    #[test]
    fn the_newest_message_of_a_topic_is_stored_and_the_others_count_as_older() {
        let messages = ["1", "2", "3"].map(|payload| retained("a", payload));
        assert_eq!(store_first(&messages), ("3".into(), vec![8, 8, 9]));
    }

    #[test]
    fn no_write_is_shared_with_or_across_any_other_publish() {
        let qos_1 = Message { qos: QoS::AtLeastOnce, ..retained("a", "2") };
        let live = Message { retain: false, ..retained("a", "2") };
        for other in [retained("a", ""), retained("b", "2"), qos_1, live] {
            let messages = [retained("a", "1"), other, retained("a", "3")];
            assert_eq!(store_first(&messages), ("1".into(), vec![9, 0, 0]));
            assert_eq!(store_first(&messages[1..]).1, [9, 0]);
        }
    }
}
