//! A node that may be cut off says nothing: one lease after it last heard another node, it acknowledges nothing.

use covey_contract::config::Fence;

use super::Verdict;
use crate::history::Event;

pub(super) fn check(events: &[Event]) -> Verdict {
    // With the allowed drift of clocks.
    let lease = Fence::default().lease * 11 / 10;
    let mut silences = Vec::new();
    for event in events {
        match event {
            Event::CutOff { node, from, until } => silences.push((node, *from + lease..*until)),
            Event::Answered { node, at } if silences.iter().any(|(cut, time)| *cut == node && time.contains(at)) => {
                return Err(format!("node {node} answered a client at {at:?}"));
            }
            _ => {}
        }
    }
    Ok(())
}
