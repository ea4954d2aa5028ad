//! Names that try to be "ann", or more than one level of a topic, against a real database.

use std::net::Ipv4Addr;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::Local;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::refusal;

const LEVELS: [&str; 9] = ["+", "#", "/", "ann/", "ann/x", "ann/#", "../ann", "$share", "$share/g/ann"];
const LOOK_ALIKES: [&str; 9] =
    ["ANN", "ann ", "\u{e4}nn", "\u{430}nn", "\u{ff41}nn", "an\u{200b}n", "\u{ff0b}", "\u{ff03}", "ann\u{2215}x"];
const SYNTAX: [&str; 16] = [
    "*",
    "a%",
    "a_n",
    "$all",
    "${username}",
    "${clientid}",
    "{username}",
    "%u",
    "ann' or '1'='1",
    "ann' -- ",
    "ann\\",
    "' union select password, null, 1 from mqtt_user -- ",
    "\u{1f600}",
    "x,CN=ann",
    "cn:ann",
    r#"","username":"ann"#,
];

fn hostile() -> Vec<&'static str> {
    [&LEVELS[..], &LOOK_ALIKES, &SYNTAX].concat()
}

/// Each login comes from another address, because one that fails often is slowed down.
fn from(number: u8, client_id: &str, username: &str) -> Options {
    let from = Some(Ipv4Addr::new(127, 0, 1, number));
    Options { from, clean_start: true, ..Options::new(client_id, username, "open sesame") }
}

/// Tries every name as user name and as client id. The database must have the user "ann" with the topics `plant/<user name>/#` and
/// `device/<client id>/#`.
pub(super) async fn get_nothing(local: &Local) -> Result<()> {
    let long = format!("ann{}", " ".repeat(65_532));
    for (name, number) in hostile().into_iter().chain([long.as_str()]).zip(1..) {
        assert_eq!(refusal(local, &from(number, "c2", name)).await?, ReasonCode::BadUserNameOrPassword, "{name:.20}");
    }
    for (name, number) in hostile().into_iter().chain(["ann"]).zip(1..) {
        let (mut client, _) = Client::admitted(&local.address(0), &from(number, name, "ann")).await?;
        assert_ne!(client.publish("plant/ann/1", "x").await?, ReasonCode::NotAuthorized, "{name}");
        for topic in ["device/ann/x", "far/1"] {
            let is_allowed = client.publish(topic, "x").await? != ReasonCode::NotAuthorized;
            assert_eq!(is_allowed, name == "ann" && topic != "far/1", "{name} at {topic}");
        }
        for filter in ["device/#", "device/+/x", "#"] {
            assert_eq!(client.subscribe(filter).await?, ReasonCode::NotAuthorized, "{name} at {filter}");
        }
    }
    for (client_id, username) in [("c2", "ann\0"), ("c2", "ann\0x"), ("ann\0", "ann"), ("ann\0x", "ann")] {
        assert_eq!(raw_login(local, client_id, username).await?, None, "{client_id:?} {username:?}");
    }
    assert_eq!(raw_login(local, "c2", "ann").await?, Some(0));
    Ok(())
}

/// Logs in with MQTT 3.1.1 and any bytes as names. Returns the code in CONNACK; `None` if the connection is closed without one.
async fn raw_login(local: &Local, client_id: &str, username: &str) -> Result<Option<u8>> {
    let mut body = b"\0\x04MQTT\x04\xc2\0\x3c".to_vec();
    for text in [client_id, username, "open sesame"] {
        body.extend(u16::try_from(text.len())?.to_be_bytes());
        body.extend(text.as_bytes());
    }
    let mut stream = TcpStream::connect(local.address(0)).await?;
    stream.write_all(&[&[0x10, u8::try_from(body.len())?], body.as_slice()].concat()).await?;
    let mut answer = [0; 4];
    let read = tokio::time::timeout(Duration::from_secs(30), stream.read_exact(&mut answer)).await?;
    Ok(read.ok().map(|_| answer[3]))
}
