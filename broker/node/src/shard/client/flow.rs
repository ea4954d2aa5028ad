//! A node's part in the flow control of deliveries (docs/adr/0060-flow-control.md).

use futures::StreamExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;

use super::DeliverySink;
use crate::channel::{outgoing, tell};
use crate::shard::link::LinkSender;
use crate::shard::wire::{Flush, ToShard};

/// Percentage of the node's budget above which deliveries are throttled.
const THROTTLE_ABOVE: usize = 37;
/// Percentage above which they stay throttled. Up to it, messages also wait for fast clients, so that they share writes.
const KEEP_ABOVE: usize = 25;

/// Flow control of one link.
pub(super) struct Flow {
    /// Takes the flushes that wait for their connections: one for each receiver that the leader has paused.
    ///
    /// The channel has no bound of its own. Each flush is also an event of its connection, which is closed above 1,300 waiting events
    /// or 128 kept flushes. That frees its entries here, each of which has a client id and a fixed part.
    flushes: mpsc::UnboundedSender<(Flush, oneshot::Receiver<()>)>,
    /// Value of the last [`ToShard::Throttle`] on this link.
    is_throttled: bool,
}

impl Flow {
    /// Also returns the future that answers the flushes. It ends with the link, so that no answer reaches a later leader.
    pub(super) fn new(link: LinkSender) -> (Self, impl Future<Output = ()>) {
        let (flushes, begun) = mpsc::unbounded_channel();
        let answering =
            outgoing(begun).for_each_concurrent(None, move |(flush, written): (_, oneshot::Receiver<()>)| {
                let link = link.clone();
                async move {
                    if written.await.is_ok() {
                        link.send(ToShard::Flushed(flush));
                    }
                }
            });
        // Within the budget of a task it would send 128 answers in a turn, and poll all the others in vain.
        (Self { flushes, is_throttled: false }, unconstrained(answering))
    }

    /// Passes a flush to its connection.
    pub(super) fn begin_flush(&self, flush: Flush, sink: &impl DeliverySink) {
        let (sender, written) = oneshot::channel();
        sink.on_flush(&flush, sender);
        tell(&self.flushes, (flush, written));
    }

    /// Tells the leader if the node has become short of memory, or has ceased to be.
    pub(super) fn report_memory(&mut self, percent_used: usize, link: &LinkSender) {
        let is_short = percent_used > if self.is_throttled { KEEP_ABOVE } else { THROTTLE_ABOVE };
        if std::mem::replace(&mut self.is_throttled, is_short) != is_short {
            link.send(ToShard::Throttle(is_short));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_told_of_each_change_once() {
        let (link, mut frames) = mpsc::unbounded_channel();
        let link = LinkSender::Remote(link);
        let (mut flow, _answering) = Flow::new(link.clone());
        let told = [30, 40, 300, 30, 20, 30].map(|percent| {
            flow.report_memory(percent, &link);
            frames.try_recv().ok().map(|(frame, _)| matches!(frame, ToShard::Throttle(true)))
        });
        assert_eq!(told, [None, Some(true), None, None, Some(false), None]);
    }
}
