//! Bounds the connections of a port whose other end has not proved who it is.
//!
//! A new connection never waits for a place, because idle sockets could then keep probes and peers out. It replaces another one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::task::yield_now;
use tokio_util::task::AbortOnDropHandle;

/// Most connections of one port at a time. They use file descriptors of the reserve that a broker keeps from its clients.
pub const MAX_STRANGERS: usize = 64;

/// The tasks of such connections. Dropping it ends them.
#[derive(Debug, Default)]
pub struct Strangers {
    /// Oldest first, each with the address of its client.
    tasks: Vec<(IpAddr, AbortOnDropHandle<()>)>,
}

impl Strangers {
    /// Spawns the task of a connection. At [`MAX_STRANGERS`] it first ends the oldest task of the address that has the most.
    pub async fn spawn(&mut self, from: IpAddr, task: impl Future<Output = ()> + Send + 'static) {
        // Requests that have queued up during a stall are answered, and do not replace each other unread.
        if self.tasks.len() >= MAX_STRANGERS / 2 {
            yield_now().await;
        }
        self.tasks.retain(|(_, task)| !task.is_finished());
        if self.tasks.len() >= MAX_STRANGERS
            && let Some(position) = self.oldest_of_most()
        {
            let (_, replaced) = self.tasks.remove(position);
            replaced.abort();
            // Its socket is closed when the task has ended.
            drop(replaced.await);
        }
        self.tasks.push((from, AbortOnDropHandle::new(tokio::spawn(task))));
    }

    /// Waits until all tasks have ended.
    pub async fn finish(self) {
        for (_, task) in self.tasks {
            drop(task.await);
        }
    }

    fn oldest_of_most(&self) -> Option<usize> {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (address, _) in &self.tasks {
            *counts.entry(*address).or_default() += 1;
        }
        let most = counts.values().max();
        self.tasks.iter().position(|(address, _)| counts.get(address) == most)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;

    /// Spawns a task that does not end by itself. The sender is closed when the task is ended.
    async fn stay(strangers: &mut Strangers, host: u8) -> oneshot::Sender<()> {
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            let _open = receiver;
            pending::<()>().await;
        };
        strangers.spawn([10, 0, 0, host].into(), task).await;
        sender
    }

    #[tokio::test]
    async fn many_connections_of_one_address_replace_each_other_and_not_that_of_another() {
        let mut strangers = Strangers::default();
        let probe = stay(&mut strangers, 1).await;
        let mut flood = Vec::new();
        for _ in 0..100 {
            flood.push(stay(&mut strangers, 2).await);
        }
        assert!(!probe.is_closed());
        let open: Vec<usize> = (0..100).filter(|number| !flood[*number].is_closed()).collect();
        assert_eq!(open, (101 - MAX_STRANGERS..100).collect::<Vec<_>>());
    }
}
