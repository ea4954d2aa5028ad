//! A node that may be cut off says nothing: one lease after it last heard another node, it acknowledges nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Verdict;
use crate::Event;

pub(super) fn check(events: &[Event], lease: Duration) -> Verdict {
    // With the allowed drift of clocks.
    let lease = lease * 11 / 10;
    // For each node the starts of its silences, each with the latest end so far: cuts may overlap.
    let mut silences: BTreeMap<usize, BTreeMap<Duration, Duration>> = BTreeMap::new();
    for event in events {
        match event {
            Event::CutOff { node, from, until } => {
                let ends = silences.entry(*node).or_default();
                let latest = ends.last_key_value().map_or(*until, |(_, end)| Duration::max(*end, *until));
                ends.insert(*from + lease, latest);
            }
            Event::Answered { node, at } => {
                let begun = silences.get(node).and_then(|ends| ends.range(..=*at).next_back());
                if begun.is_some_and(|(_, end)| at < end) {
                    return Err(format!("node {node} answered a client at {at:?}"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
