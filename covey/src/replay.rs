//! `covey replay`: a dry run of a migration. It reads which clients have connected to another broker, and says which of them
//! would be refused here, or could do nothing. Logs have no passwords, so none is checked.

use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal as _, Read as _, Write as _};
use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::ensure;
use covey_contract::proto::ReviewRequest;

use crate::can_i;
use crate::target::{self, Target};

/// Bytes that are read as one line.
const LINE_BYTES: u64 = 256 << 10;
/// Bytes of all different clients.
const CLIENTS_BYTES: usize = 32 << 20;

/// A client of the other broker.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Connect {
    /// Empty if it has sent none.
    username: String,
    client_id: String,
    address: IpAddr,
}

/// Reads the log from standard input, and prints what would change. The exit code is 1 if anything would.
pub(crate) async fn run(arguments: target::Arguments) -> anyhow::Result<ExitCode> {
    ensure!(!std::io::stdin().is_terminal(), "the log is read from standard input: add < FILE");
    let target = arguments.open().await?;
    let connects = read(std::io::stdin().lock())?;
    ensure!(!connects.is_empty(), "the input has no CONNECT of a log of Mosquitto, and no client of EMQX");
    let (mut out, mut changed) = (std::io::stdout(), 0);
    for connect @ Connect { username, client_id, address } in &connects {
        if let Some(change) = change(&target, connect).await? {
            let change = change.trim_end().replace(char::is_control, " ");
            writeln!(out, "{address} user {username:?} client {client_id:?}: {change}")?;
            changed += 1;
        }
    }
    writeln!(out, "{} clients, {changed} of them need attention", connects.len())?;
    Ok(if changed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns why the client would not work as before.
async fn change(target: &Target, connect: &Connect) -> anyhow::Result<Option<String>> {
    let request = ReviewRequest {
        username: connect.username.clone(),
        client_id: connect.client_id.clone(),
        address: connect.address.to_string(),
        ..ReviewRequest::default()
    };
    let reply = can_i::answer(target, &request).await?;
    if !reply.allowed {
        return Ok(Some(reply.explanation));
    }
    let user = target.users.iter().find(|user| user.username() == connect.username);
    let password = user.and_then(|user| user.spec.authentication.password.as_ref());
    let is_generated = password.is_some_and(|password| password.secret_ref.is_none());
    Ok(is_generated.then(|| "it needs the new password that is generated for its user".to_owned()))
}

/// Returns the different clients in a log. Other lines are skipped.
fn read(mut log: impl BufRead) -> anyhow::Result<BTreeSet<Connect>> {
    let (mut connects, mut bytes, mut line) = (BTreeSet::new(), 0, Vec::new());
    while log.by_ref().take(LINE_BYTES).read_until(b'\n', &mut line)? > 0 {
        let text = String::from_utf8_lossy(&line);
        if let Some(connect) = of_mosquitto(&text).or_else(|| of_emqx(&text))
            && connects.insert(connect)
        {
            bytes += text.len();
            ensure!(bytes <= CLIENTS_BYTES, "the input has too many different clients: replay it in parts");
        }
        line.clear();
    }
    Ok(connects)
}

/// Parses a line of the log of Mosquitto 2.
fn of_mosquitto(line: &str) -> Option<Connect> {
    let (peer, rest) = line.split_once("New client connected from ")?.1.split_once(" as ")?;
    let (client_id, options) = rest.split_once(" (p")?;
    let username = options.split_once(", u'").and_then(|(_, rest)| rest.rsplit_once("')")).unwrap_or_default().0;
    connect(username, client_id, peer)
}

/// Parses a line of `emqx ctl clients list`.
fn of_emqx(line: &str) -> Option<Connect> {
    let (client_id, rest) = line.strip_prefix("Client(")?.split_once(", username=")?;
    let (username, rest) = rest.split_once(", peername=")?;
    connect(if username == "undefined" { "" } else { username }, client_id, rest.split_once(',')?.0)
}

/// `peer` is an address with a port.
fn connect(username: &str, client_id: &str, peer: &str) -> Option<Connect> {
    let address = peer.rsplit_once(':')?.0.trim_matches(['[', ']']).parse().ok()?;
    Some(Connect { username: username.to_owned(), client_id: client_id.to_owned(), address })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_of_mosquitto_and_emqx_is_read_once() {
        let log = "\
1798197600: New connection from 127.0.0.1:40000 on port 1883.
1798197600: New client connected from 127.0.0.1:40000 as press 1 (p2, c1, k60, u'o'neil').
1798197601: New client connected from 127.0.0.1:40001 as press 1 (p5, c0, k30, u'o'neil').
1798197602: New client connected from ::1:40002 as a (p2, c1, k60).
Client(b, username=undefined, peername=192.0.2.1:5000, clean_start=true, keepalive=60)
Client(c, username=ann, peername=192.0.2.2:5000, clean_start=true, keepalive=60)";
        let shown = |one: &Connect| format!("{}|{}|{}", one.username, one.client_id, one.address);
        let found: Vec<String> = read(log.as_bytes()).unwrap().iter().map(shown).collect();
        assert_eq!(found, ["|a|::1", "|b|192.0.2.1", "ann|c|192.0.2.2", "o'neil|press 1|127.0.0.1"]);
    }
}
