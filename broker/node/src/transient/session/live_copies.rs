//! The live copies of retained messages that a transient session gets while it awaits retained messages.
//!
//! A note has the digest of its topic. A topic can have 65,535 bytes, and one message is noted by thousands of sessions at once.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use covey_core::shard::Publication;
use covey_core::topic::SplitName;
use sha2::{Digest as _, Sha256};

use crate::transient::Filters;

/// Topics that are remembered. They matter until this node has applied the writes, after which it does not read the messages that
/// they replace.
const TOPICS: usize = 1000;

/// SHA-256 of a topic. A client that could make two equal would keep the retained messages of others from their subscribers.
type Digest = [u8; 32];

fn digest(topic: &str) -> Digest {
    Sha256::digest(topic).into()
}

/// The live copy of a retained message, for all sessions that get it.
#[derive(Debug)]
pub(crate) struct LiveCopy<'a> {
    /// Its topic.
    pub(crate) name: SplitName<'a>,
    /// Its retained index.
    pub(crate) index: u64,
    /// Number of the last request for retained messages before the copy was matched. Another thread may add subscriptions before it is
    /// delivered, and they must get the retained message.
    last_request: u64,
    /// Computed for the first session that notes it.
    digest: OnceCell<Digest>,
}

impl<'a> LiveCopy<'a> {
    /// Returns a copy that is not yet matched against `filters`.
    pub(crate) fn new(name: SplitName<'a>, index: u64, filters: &Filters) -> Self {
        Self { name, index, last_request: filters.last_request(), digest: OnceCell::new() }
    }
}

/// The newest live copies that one session has got.
#[derive(Debug, Default)]
pub(super) struct LiveCopies {
    /// By topic: the highest retained index, and the number of the last request before that copy.
    topics: BTreeMap<Digest, (u64, u64)>,
    /// The same topics, the one with the oldest copy first.
    by_age: BTreeSet<(u64, Digest)>,
}

impl LiveCopies {
    /// Returns the number of topics.
    pub(super) fn len(&self) -> usize {
        self.topics.len()
    }

    pub(super) fn note(&mut self, copy: &LiveCopy<'_>) {
        let topic = *copy.digest.get_or_init(|| digest(copy.name.as_str()));
        let known = self.topics.entry(topic).or_default();
        self.by_age.remove(&(known.0, topic));
        *known = (copy.index, copy.last_request).max(*known);
        self.by_age.insert((known.0, topic));
        if self.topics.len() > TOPICS
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.topics.remove(&oldest);
        }
    }

    /// Returns whether a live copy of the topic was delivered since the request with this number that is as new as the message.
    pub(super) fn replaces(&self, request: u64, found: &Publication) -> bool {
        let known = self.topics.get(&digest(&found.topic));
        known.is_some_and(|(index, before)| Some(*index) >= found.retained_index && *before >= request)
    }
}
