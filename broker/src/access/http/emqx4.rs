//! Request and answer of a service for the plugin `emqx_auth_http` of EMQX 4.
//!
//! EMQX admits a client after status 200 with any body but `ignore`. Invariant: a body that looks like a refusal, a restriction or a
//! page for people admits no client here.

use std::fmt::Write as _;

use bytes::Bytes;
use serde_json::Value;

use super::Login;
use super::answer::Verdict;
use crate::access::endpoint::Error;

pub(super) const FORM: &str = "application/x-www-form-urlencoded";

/// Returns a login as a form.
pub(super) fn form(login: &Login<'_>) -> Vec<u8> {
    let Login { username, password, clientid, peerhost } = *login;
    let [clientid, username, password, peerhost] = [clientid, username, password, peerhost].map(encoded);
    format!("clientid={clientid}&username={username}&password={password}&peerhost={peerhost}").into_bytes()
}

/// Returns the text with every byte percent-encoded that is not unreserved (RFC 3986, 2.3).
fn encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(byte.into());
        } else {
            write!(encoded, "%{byte:02X}").unwrap_or_default();
        }
        encoded
    })
}

/// Returns what the service has decided. `answer` is the body if the status was 200.
///
/// # Errors
/// Returns [`Error`] if it has not decided, or if it is doubtful what it means.
pub(super) fn verdict(answer: Result<Bytes, Error>) -> Result<Verdict, Error> {
    let body = match answer {
        Err(Error::Status(status)) if status.is_client_error() => return Ok(Verdict::Deny),
        answer => answer?.trim_ascii().to_ascii_lowercase(),
    };
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    match json.as_str().map_or(body.as_slice(), str::as_bytes) {
        b"ignore" => Ok(Verdict::Ignore),
        b"deny" | b"false" => Err(Error::Doubtful("its body refuses the client")),
        [b'<', ..] => Err(Error::Doubtful("its body is HTML or XML")),
        _ if json.get("mountpoint").is_some() => {
            Err(Error::Doubtful("it names a mountpoint, which brokers do not have"))
        }
        _ if json.get("acl").is_some()
            || matches!(json.get("result").and_then(Value::as_str), Some("deny" | "ignore")) =>
        {
            Err(Error::Doubtful("it is that of a service for EMQX 5"))
        }
        _ => Ok(Verdict::Allow),
    }
}
