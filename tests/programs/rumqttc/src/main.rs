//! rumqttc as a client program of the tests, with MQTT 5: the Go package `protocol` says what it reads and writes.

use std::collections::HashMap;
use std::error::Error;

use rumqttc::v5::mqttbytes::v5::{
    ConnectReturnCode, LastWill, Packet, PubAckReason, Publish, PublishProperties, SubscribeReasonCode,
};
use rumqttc::v5::mqttbytes::{self, QoS};
use rumqttc::v5::{AsyncClient, ConnectionError, Event, EventLoop, MqttOptions, StateError};
use rumqttc::{Outgoing, TlsConfiguration, Transport};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (mut lines, mut links) = (BufReader::new(stdin()).lines(), HashMap::new());
    while let Some(line) = lines.next_line().await? {
        let command: Value = serde_json::from_str(&line)?;
        let name = text(&command["link"]).to_owned();
        if command["do"] == "connect" {
            let (client, events) = AsyncClient::new(options(&command["login"])?, 1000);
            let (sender, codes) = unbounded_channel();
            let polling = tokio::spawn(poll(name.clone(), events, sender));
            links.insert(name, (client, codes, polling));
            continue;
        }
        let (client, codes, polling) = links.get_mut(&name).ok_or("no such connection")?;
        let answer = if command["do"] == "drop" {
            polling.abort();
            Ok(vec![0])
        } else {
            answer(&command, client, codes).await
        };
        write(&name, answer.map_or_else(|error| json!({"error": error.to_string()}), |codes| json!({"codes": codes})));
    }
    Ok(())
}

fn write(link: &str, mut event: Value) {
    event["link"] = link.into();
    println!("{event}");
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns a number that is not 0.
fn number<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    value.as_u64().filter(|number| *number > 0)?.try_into().ok()
}

fn qos(of: &Value) -> QoS {
    number(&of["qos"]).and_then(mqttbytes::qos).unwrap_or(QoS::AtMostOnce)
}

fn options(login: &Value) -> Result<MqttOptions> {
    let (scheme, address) = text(&login["url"]).split_once("://").ok_or("no scheme")?;
    let (host, port) = address.rsplit_once(':').ok_or("no port")?;
    let mut options = MqttOptions::new(text(&login["id"]), host, port.parse()?);
    options
        .set_connection_timeout(20)
        .set_credentials(text(&login["user"]), text(&login["password"]))
        .set_clean_start(login["clean"] == true)
        .set_session_expiry_interval(number(&login["expiry"]))
        .set_receive_maximum(number(&login["receiveMaximum"]));
    if scheme == "mqtts" {
        let ca = std::fs::read(text(&login["authority"]))?;
        options.set_transport(Transport::Tls(TlsConfiguration::SimpleNative { ca, client_auth: None }));
    }
    if let will @ Value::Object(_) = &login["will"] {
        let (topic, payload) = (text(&will["topic"]), text(&will["payload"]));
        options.set_last_will(LastWill::new(topic, payload, qos(will), will["retain"] == true, None));
    }
    Ok(options)
}

/// Sends the packets of a command, and returns a reason code for each.
async fn answer(command: &Value, client: &AsyncClient, codes: &mut UnboundedReceiver<u8>) -> Result<Vec<u8>> {
    let messages = command["messages"].as_array().map_or(&[][..], Vec::as_slice);
    match text(&command["do"]) {
        "subscribe" => client.subscribe(text(&command["filter"]), qos(command)).await?,
        "disconnect" => client.disconnect().await?,
        _ => {}
    }
    for message in messages {
        let given = |name: &str| Some(text(&message[name]).to_owned()).filter(|text| !text.is_empty());
        let properties = PublishProperties {
            message_expiry_interval: number(&message["expiry"]),
            topic_alias: number(&message["alias"]),
            response_topic: given("response"),
            correlation_data: given("correlation").map(Into::into),
            ..PublishProperties::default()
        };
        let (topic, payload) = (text(&message["topic"]), text(&message["payload"]).to_owned());
        client.publish_with_properties(topic, qos(message), message["retain"] == true, payload, properties).await?;
    }
    let mut answers = Vec::new();
    while answers.len() < messages.len().max(1) {
        answers.push(codes.recv().await.ok_or("the connection has ended")?);
    }
    Ok(answers)
}

/// Runs a connection until it ends, and passes the reason codes of acknowledgements on.
async fn poll(link: String, mut events: EventLoop, codes: UnboundedSender<u8>) {
    match events.poll().await {
        Ok(Event::Incoming(Packet::ConnAck(ack))) => {
            write(&link, json!({"codes": [0], "sessionPresent": ack.session_present}));
        }
        Err(ConnectionError::ConnectionRefused(ConnectReturnCode::BadUserNamePassword)) => {
            return write(&link, json!({"codes": [0x86]}));
        }
        other => return write(&link, json!({"error": format!("{other:?}")})),
    }
    let ended = loop {
        match events.poll().await {
            Ok(Event::Incoming(Packet::Publish(publish))) => write(&link, json!({"message": message(publish)})),
            Ok(event) => drop(code(event).map(|code| codes.send(code))),
            Err(ConnectionError::MqttState(StateError::ServerDisconnect { reason_code, .. })) => {
                break reason_code as u8;
            }
            Err(_) => break 0,
        }
    };
    write(&link, json!({"ended": ended}));
}

/// Returns the reason code of an event that completes a request. rumqttc has names for the codes, and not their numbers.
fn code(event: Event) -> Option<u8> {
    Some(match event {
        Event::Outgoing(Outgoing::Publish(0) | Outgoing::Disconnect) | Event::Incoming(Packet::PubComp(_)) => 0,
        Event::Incoming(Packet::PubAck(ack)) => match ack.reason {
            PubAckReason::Success => 0,
            PubAckReason::NoMatchingSubscribers => 0x10,
            PubAckReason::NotAuthorized => 0x87,
            _ => 0x80,
        },
        Event::Incoming(Packet::SubAck(ack)) => match ack.return_codes.first()? {
            SubscribeReasonCode::Success(qos) => *qos as u8,
            SubscribeReasonCode::NotAuthorized => 0x87,
            _ => 0x80,
        },
        _ => return None,
    })
}

fn message(publish: Publish) -> Value {
    let properties = publish.properties.unwrap_or_default();
    json!({
        "topic": String::from_utf8_lossy(&publish.topic),
        "payload": String::from_utf8_lossy(&publish.payload),
        "qos": publish.qos as u8,
        "retain": publish.retain,
        "expiry": properties.message_expiry_interval,
        "response": properties.response_topic,
        "correlation": String::from_utf8_lossy(&properties.correlation_data.unwrap_or_default()),
    })
}
