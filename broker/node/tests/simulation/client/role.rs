//! The kinds of clients.

use covey_codec::topic::is_shared;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Publishes to topics of its own.
    Publisher,
    /// Subscribes to the topics of publishers and leaves them again.
    Subscriber,
    /// The same with a transient session.
    Visitor,
    /// Subscribes at QoS 0 to the retained topics of publishers and of the [`Role::Sensor`], and leaves them again.
    Display,
    /// The same with a transient session.
    TransientDisplay,
    /// Is a member of the shares, and takes some time before it acknowledges a message.
    Worker,
    /// The same with a transient session.
    TransientWorker,
    /// Subscribes to the wills, which are retained, and replaces each one that it gets. It also gets the notes and the readings.
    Watcher,
    /// Subscribes to the wills of [`Role::Loner`] and the readings with a transient session on one node, and never leaves its connection.
    TransientWatcher,
    /// Has a retained will, replaces it after each CONNACK, and then reads the topic. Each connection has a new session.
    Device,
    /// Publishes bursts of retained messages at QoS 0. A publish at QoS 1 follows each burst, and its PUBACK shows that they are stored.
    Sensor,
    /// Stays with one node and publishes what matches nothing, so that only the lease holds its acknowledgements back.
    /// It also publishes at QoS 0.
    Loner,
    /// Publishes and subscribes with a durable session, and sometimes connects with Clean Start.
    Restarter,
    /// Publishes [large messages](crate::full_queues) to this topic, more at once than a queue takes.
    Producer(&'static str),
    /// Subscribes to such a topic with this filter, which may be shared.
    Consumer(&'static str),
    /// Is both for this topic.
    Echo(&'static str),
    /// Has a will with a delay and a session that [expires soon](crate::timers), and often stays away for some seconds.
    Sleeper,
    /// Publishes messages that expire soon.
    Ticker,
    /// Subscribes to those, and often stays away for some seconds.
    Latecomer,
    /// Takes all the [memory for subscriptions](crate::subscription_limit) that its shard has left.
    Hoarder,
    /// Has a transient session in place of that of its former role, and does nothing.
    Leaver,
    /// Reads all retained messages at the end.
    Reader,
}

impl Role {
    /// Returns whether its session outlasts all its connections.
    pub(super) fn is_durable(self) -> bool {
        !matches!(
            self,
            Self::Visitor
                | Self::TransientDisplay
                | Self::TransientWorker
                | Self::TransientWatcher
                | Self::Device
                | Self::Sensor
                | Self::Sleeper
                | Self::Leaver
                | Self::Reader
        )
    }

    /// Returns whether it has the same user as other clients. Their queues together stay far below any quota.
    pub(super) fn shares_user(self) -> bool {
        matches!(self, Self::Publisher | Self::Visitor | Self::Worker | Self::TransientWorker | Self::Device)
    }

    pub(super) fn has_retained_will(self) -> bool {
        matches!(self, Self::Publisher | Self::Subscriber | Self::Visitor | Self::Device)
    }

    /// Returns whether all its deliveries come from shares.
    pub(super) fn is_member(self) -> bool {
        matches!(self, Self::Worker | Self::TransientWorker)
            || matches!(self, Self::Consumer(filter) if is_shared(filter))
    }

    /// Returns the topic of its large messages, if it publishes any.
    pub(crate) fn large_topic(self) -> Option<&'static str> {
        match self {
            Self::Producer(topic) | Self::Echo(topic) => Some(topic),
            _ => None,
        }
    }
}
