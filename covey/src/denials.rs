//! `covey denials`: prints what the brokers of a cluster have refused lately, from the oldest on.

use std::io::Write as _;

use covey_contract::proto::Denial;
use covey_operator::inspect::Answers;
use jiff::Timestamp;

use crate::target;

/// Arguments of `covey denials`.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Only the denials of this user name.
    user: Option<String>,
    #[command(flatten)]
    target: target::Arguments,
}

/// Prints a line for each denial. Fails afterwards if a broker has not answered.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Answers { given, missing } = arguments.target.open().await?.brokers().await?.denials().await?;
    let mut all: Vec<_> =
        given.iter().flat_map(|(broker, denials)| denials.iter().map(move |denial| (broker, denial))).collect();
    all.retain(|(_, denial)| arguments.user.as_ref().is_none_or(|user| *user == denial.username));
    all.sort_by_key(|(_, denial)| denial.time);
    let mut out = std::io::stdout().lock();
    for (broker, Denial { time, username, client_id, address, action, topic, reason }) in all {
        let time = Timestamp::from_millisecond(*time)?;
        // Clients choose these texts, so control characters are escaped.
        let topic = if topic.is_empty() { String::new() } else { format!(" {topic:?}") };
        writeln!(out, "{time:.0} {broker} {address} user {username:?} client {client_id:?} {action}{topic}: {reason}")?;
    }
    anyhow::ensure!(missing.is_empty(), "{}", missing.trim_end());
    Ok(())
}
