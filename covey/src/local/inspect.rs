//! Finds the brokers of a running `covey local` for other commands. It only reads the data directory.

use std::path::Path;

use anyhow::Context as _;
use covey_operator::inspect::Brokers;

use super::directory::State;
use super::{identity, ports};
use crate::manifest::Key;

/// Returns the brokers of a cluster in the data directory.
pub(crate) fn brokers(data: &Path, (namespace, name): &Key) -> anyhow::Result<Brokers> {
    let folder = data.join(namespace).join(name);
    let missing = || format!("{} has no cluster {name}; start `covey local`, or name its --data", data.display());
    let state = State::read(&folder)?.with_context(missing)?;
    let first = ports::inner(state.inner_port).admin;
    let broker = |ordinal| (format!("{name}-{ordinal}"), "127.0.0.1".to_owned(), ports::at(first, ordinal));
    Ok(Brokers::new((0..state.replicas).map(broker), &identity::visit(&folder, &state.uid)?)?)
}
