//! Checks and parses `spec.bans`, as the schema does.

use std::net::IpAddr;

use covey_contract::address::Block;
use covey_contract::bans::{self, Ban, Clients, FILE_BYTES};
use covey_crds::MqttClusterSpec;
use jiff::Timestamp;

use super::Problems;

/// Maximum number of bans.
const MOST: usize = 100;

/// Returns the bans that can be enforced. One that cannot be holds up no other.
pub(super) fn validate(spec: &MqttClusterSpec, problems: &mut Problems) -> Vec<Ban> {
    problems.expect(spec.bans.len() <= MOST, &format!("bans must not have more than {MOST} entries"));
    let mut valid = vec![];
    for (position, ban) in spec.bans.iter().take(MOST).enumerate() {
        match parse(ban) {
            Ok(ban) => valid.push(ban),
            Err(problem) => problems.0.push(format!("bans[{position}] {problem}")),
        }
    }
    let wanted = valid.len();
    while bans::to_json(&valid).len() > FILE_BYTES {
        valid.pop();
    }
    problems.expect(
        valid.len() == wanted,
        &format!("bans have more than {FILE_BYTES} bytes as JSON: only the first {} are in force", valid.len()),
    );
    valid
}

fn parse(ban: &covey_crds::Ban) -> Result<Ban, String> {
    let clients = match (&ban.client_id, &ban.user, &ban.address) {
        (Some(id), None, None) if !id.is_empty() => Clients::ClientId(id.clone()),
        (None, Some(user), None) if !user.is_empty() => Clients::User(user.clone()),
        (None, None, Some(address)) => Clients::Address(block(address)?),
        _ => return Err("must have exactly one of clientId, user and address".into()),
    };
    // A timestamp ends on 30 December 9999, and the day after that is a common way to write "never".
    let until = ban.until.as_ref().filter(|text| !text.starts_with("9999-12-3"));
    let until = until.map(|text| text.parse::<Timestamp>()).transpose();
    let until = until.map_err(|_| "has an end that is no time such as 2026-12-24T18:00:00Z".to_owned())?;
    Ok(Ban { clients, until: until.map(Timestamp::as_second), reason: ban.reason.clone().unwrap_or_default() })
}

fn block(text: &str) -> Result<Block, String> {
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(address.into()),
        Err(_) => text.parse::<Block>().map_err(|error| format!("has no valid address: {error}")),
    }
}
