//! Nodes that rise above their memory watermark and fall below it again (docs/adr/0081-memory-watermark.md).
//!
//! The limits then differ between nodes, and change while requests are repeated. The clients need less than the room that is left, so
//! they meet no refusal, except in the seeds whose limits are small anyway.

use std::time::Duration;

use covey_node::{MemoryKind, MemoryUse};

use crate::history::count;
use crate::machine::Machine;
use crate::scheduler::now;
use crate::subscription_limit;

/// Name of the count of looks at which a node had lowered its limits for the pressure of another one.
pub(crate) const FOLLOWED: &str = "looks that found the pressure of another node";
/// Name of the count of looks at which the pressure of a node had lowered a budget that is small anyway. It may close slow clients then.
pub(crate) const TIGHT_BUDGETS: &str = "looks that found a tight budget";
/// The pressure of a node begins at one of so many looks: every 15 s on average.
const LOOKS_PER_ONSET: u32 = 150;
/// Longest time for which it lasts, in milliseconds.
const LONGEST_MS: u64 = 6000;

/// The memory pressure of all machines. It outlasts a restart, as that of stored state does.
pub(crate) struct Pressure {
    /// By ordinal, the time until which the machine is above its watermark.
    until: Vec<Duration>,
    /// Set once no further pressure begins.
    is_over: bool,
}

impl Pressure {
    /// Begins with the pressure of one node.
    pub(crate) fn new(nodes: usize) -> Self {
        let first = rand::random_range(0..nodes);
        let until = (0..nodes).map(|ordinal| if ordinal == first { next_end() } else { Duration::ZERO }).collect();
        Self { until, is_over: false }
    }

    /// Ends the pressure for good, from the next look on.
    pub(crate) fn end(&mut self) {
        self.until.fill(Duration::ZERO);
        self.is_over = true;
    }

    /// Tells each node that runs whether it is above its watermark.
    pub(crate) fn look(&mut self, machines: &[Machine]) {
        for (until, machine) in self.until.iter_mut().zip(machines) {
            if !self.is_over && rand::random_ratio(1, LOOKS_PER_ONSET) {
                *until = next_end();
            }
            let (Some(node), is_high) = (machine.answering(), now() < *until) else { continue };
            node.set_memory_pressure(is_high);
            let budget = node.config().mqtt.max_buffered_bytes;
            if is_high && budget == subscription_limit::BUDGET_BYTES {
                count(TIGHT_BUDGETS);
            } else if !is_high && MemoryUse::read(node, MemoryKind::TransientSubscriptions).limit < budget {
                count(FOLLOWED);
            }
        }
    }
}

fn next_end() -> Duration {
    now() + Duration::from_millis(rand::random_range(0..LONGEST_MS))
}
