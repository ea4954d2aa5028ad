//! The frames of another implementation, cut anywhere, and requests that are refused.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, DuplexStream, duplex};
use tokio::time::timeout;
use tokio_tungstenite::{WebSocketStream, client_async};
use tungstenite::client::IntoClientRequest as _;
use tungstenite::protocol::{Message, Role};

use super::*;

async fn dial(io: DuplexStream, path: &str, headers: &[(&'static str, &'static str)]) -> Client {
    let mut request = format!("ws://broker{path}").into_client_request().unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    client_async(request, io).await
}

/// The connection of a client, and the answer to its request.
type Client = Result<(WebSocketStream<DuplexStream>, tungstenite::handshake::client::Response), tungstenite::Error>;

/// A connection after its handshake. Each direction has room for this many bytes.
async fn connected(room: usize) -> (WebSocketStream<DuplexStream>, WebSocket<DuplexStream>) {
    let (near, far) = duplex(room);
    (WebSocketStream::from_raw_socket(near, Role::Client, None).await, WebSocket::new(far))
}

/// Bytes that show when one is missing or in the wrong place.
fn payload(length: usize) -> Vec<u8> {
    (0..length).map(|number| u8::try_from(number * 7 % 251).unwrap()).collect()
}

#[tokio::test]
async fn bytes_arrive_however_they_are_cut() {
    // A socket with room for a few bytes cuts headers and payloads everywhere.
    for room in [1, 2, 3, 7, 64, 70_000] {
        let (mut client, mut server) = connected(room).await;
        let lengths = [1, 125, 126, 700, 0, 66_000];
        let sending = async {
            for length in lengths {
                client.send(Message::Ping("alive".into())).await.unwrap();
                client.send(Message::binary(payload(length))).await.unwrap();
            }
            let mut received = vec![];
            while received.len() < 70_000 {
                match client.next().await.unwrap().unwrap() {
                    Message::Binary(bytes) => received.extend(bytes),
                    Message::Pong(answer) => assert_eq!(answer, "alive"),
                    other => panic!("{other:?}"),
                }
            }
            client.close(None).await.unwrap();
            while let Some(rest) = client.next().await {
                assert!(matches!(rest.unwrap(), Message::Pong(_) | Message::Close(_)));
            }
            received
        };
        let serving = async {
            let wanted: Vec<u8> = lengths.into_iter().flat_map(payload).collect();
            let mut received = vec![0; wanted.len()];
            server.read_exact(&mut received).await.unwrap();
            assert!(received == wanted, "room {room}");
            server.write_all(&payload(70_000)).await.unwrap();
            server.flush().await.unwrap();
            assert_eq!(server.read(&mut received).await.unwrap(), 0);
            server.shutdown().await.unwrap();
        };
        let (received, ()) = tokio::join!(sending, serving);
        assert!(received == payload(70_000), "room {room}");
    }
}

#[tokio::test]
async fn pings_of_a_client_that_is_idle_are_answered() {
    let (mut client, mut server) = connected(1024).await;
    let reading = tokio::spawn(async move { server.read(&mut [0; 16]).await.unwrap() });
    for text in ["one", "two"] {
        client.send(Message::Ping(text.into())).await.unwrap();
        assert_eq!(client.next().await.unwrap().unwrap(), Message::Pong(text.into()));
    }
    client.close(None).await.unwrap();
    assert_eq!(reading.await.unwrap(), 0);
}

#[tokio::test]
async fn pings_of_a_client_that_reads_nothing_fill_no_memory() {
    let (mut client, mut server) = connected(256).await;
    for _ in 0..20 {
        client.send(Message::Ping(payload(CONTROL_MAX).into())).await.unwrap();
        client.send(Message::binary(vec![7])).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 7);
    }
    let held = server.outgoing.head.len() + server.outgoing.answers.len();
    assert!(held <= 2 * (2 + CONTROL_MAX), "{held} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_client_gets_only_a_few_kilobytes_of_pongs_at_once() {
    let (mut client, mut server) = connected(1 << 20).await;
    for pongs in 0.. {
        assert!(pongs * CONTROL_MAX < 4096, "the client is still connected");
        client.send(Message::Ping(payload(CONTROL_MAX).into())).await.unwrap();
        if let Ok(read) = timeout(Duration::from_millis(1), server.read_u8()).await {
            assert_eq!(read.unwrap_err().to_string(), Bad::Flood.to_string());
            return assert!(pongs > 20);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pong_does_not_stay_in_the_buffer_of_the_stream() {
    let (mut near, far) = duplex(1024);
    near.write_all(&[FINAL | PING, MASKED, 0, 0, 0, 0]).await.unwrap();
    let _reading = tokio::spawn(async move { WebSocket::new(BufWriter::new(far)).read_u8().await });
    assert_eq!(timeout(Duration::from_secs(10), near.read_u8()).await.unwrap().unwrap(), FINAL | PONG);
}

#[tokio::test]
async fn bytes_behind_a_ping_are_read_although_the_client_is_gone() {
    let (mut client, mut server) = connected(1024).await;
    client.send(Message::Ping("alive".into())).await.unwrap();
    client.send(Message::binary(vec![7])).await.unwrap();
    drop(client);
    assert_eq!(server.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn bytes_in_front_of_a_close_frame_can_be_answered() {
    let (mut client, mut server) = connected(1024).await;
    client.send(Message::binary(vec![7])).await.unwrap();
    client.close(None).await.unwrap();
    assert_eq!(server.read(&mut [0; 64]).await.unwrap(), 1);
    server.write_all(&[8]).await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(vec![8]));
    assert!(matches!(client.next().await, Some(Ok(Message::Close(_)))));
}

#[tokio::test]
async fn bytes_in_front_of_a_bad_frame_are_read() {
    let (mut client, mut server) = connected(1024).await;
    client.send(Message::binary(vec![7])).await.unwrap();
    client.send(Message::text("hello")).await.unwrap();
    assert_eq!(server.read(&mut [0; 64]).await.unwrap(), 1);
    assert_eq!(server.read(&mut [0; 64]).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[tokio::test]
async fn frames_that_are_not_mqtt_end_the_connection() {
    let (mut client, mut server) = connected(1024).await;
    client.send(Message::text("hello")).await.unwrap();
    let error = server.read(&mut [0; 16]).await.unwrap_err();
    assert!(error.to_string().contains("MQTT-6.0.0-1"), "{error}");
    server.shutdown().await.unwrap();
    let Some(Ok(Message::Close(Some(close)))) = client.next().await else { panic!("no close frame") };
    assert_eq!(u16::from(close.code), UNSUPPORTED_DATA);
    for bad in [
        // Not masked, a reserved bit, a continuation of nothing, a fragmented ping, a long ping.
        &[0x82, 0x01, 0, 0, 0, 0, 0][..],
        &[0xC2, 0x80, 0, 0, 0, 0],
        &[0x80, 0x80, 0, 0, 0, 0],
        &[0x09, 0x80, 0, 0, 0, 0],
        &[0x89, 0xFE, 0, 126, 0, 0, 0, 0],
    ] {
        let (mut near, far) = duplex(1024);
        near.write_all(bad).await.unwrap();
        let error = WebSocket::new(far).read(&mut [0; 16]).await.unwrap_err();
        assert!(error.to_string().contains("RFC 6455"), "{bad:?}: {error}");
    }
}

#[tokio::test]
async fn what_follows_a_bad_frame_can_be_discarded_after_the_shutdown() {
    let (mut client, mut server) = connected(1024).await;
    client.send(Message::text("hello")).await.unwrap();
    server.read_u8().await.unwrap_err();
    server.shutdown().await.unwrap();
    let _discarding = tokio::spawn(async move { server.read_to_end(&mut vec![]).await });
    client.send(Message::binary(payload(10_000))).await.expect("the server reads until the client closes");
}

#[tokio::test]
async fn requests_for_something_else_are_refused() {
    let settings = Settings { path: "/mqtt".into(), origins: vec!["https://shop.example.org".into()] };
    let (mqtt, own) = (("sec-websocket-protocol", "chat, mqtt"), ("origin", "https://shop.example.org"));
    for (path, headers, status) in [
        ("/mqtt", &[mqtt, own][..], None),
        ("/mqtt", &[("sec-websocket-protocol", "mqttv3.1"), own], None),
        ("/", &[mqtt, own], Some(404)),
        ("/mqtt", &[mqtt, ("origin", "https://evil.example.org")], Some(403)),
        ("/mqtt", &[mqtt], Some(403)),
        ("/mqtt", &[own], Some(400)),
        ("/mqtt", &[("sec-websocket-protocol", "chat"), own], Some(400)),
    ] {
        let (near, far) = duplex(4096);
        let (client, server) = tokio::join!(dial(near, path, headers), accept(far, &settings));
        match (client, status) {
            (Ok(_), None) => assert!(server.is_ok()),
            (Err(tungstenite::Error::Http(response)), Some(status)) => assert_eq!(response.status(), status),
            (client, _) => panic!("{path} {headers:?}: {client:?}"),
        }
    }
}

#[tokio::test]
async fn a_request_that_asks_for_no_web_socket_of_this_version_gets_an_answer() {
    let settings = Settings { path: "/mqtt".into(), origins: vec![] };
    for headers in ["", "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 8\r\n"] {
        let ((mut near, far), mut answer) = (duplex(4096), String::new());
        near.write_all(format!("GET /mqtt HTTP/1.1\r\nHost: broker\r\n{headers}\r\n").as_bytes()).await.unwrap();
        accept(far, &settings).await.unwrap_err();
        near.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 400 ") && answer.contains("Version: 13\r\n"), "{answer:?}");
    }
}

#[tokio::test]
async fn a_request_without_end_is_refused() {
    let settings = Settings { path: "/mqtt".into(), origins: vec![] };
    let (mut near, far) = duplex(64 * 1024);
    let begin = format!("GET /mqtt HTTP/1.1\r\nCookie: {}", "x".repeat(16 * 1024));
    near.write_all(begin.as_bytes()).await.unwrap();
    let error = accept(far, &settings).await.unwrap_err();
    assert!(error.to_string().contains("too long"), "{error}");
}

#[tokio::test]
async fn the_subprotocol_is_mqtt_where_the_client_offers_it_6_0_0_4() {
    let settings = Settings { path: "/mqtt".into(), origins: vec![] };
    for offered in ["mqtt", "mqttv3.1, mqtt"] {
        let (near, far) = duplex(4096);
        let headers = [("sec-websocket-protocol", offered)];
        let (client, server) = tokio::join!(dial(near, "/mqtt", &headers), accept(far, &settings));
        let (_, answer) = client.unwrap();
        assert!(server.is_ok());
        assert_eq!(answer.headers().get(SEC_WEBSOCKET_PROTOCOL).unwrap(), "mqtt");
    }
}

#[tokio::test]
async fn frames_without_data_leave_time_for_others() {
    let (mut client, far) = duplex(1 << 20);
    let pong = [&[FINAL | PONG, MASKED | 0x70, 0, 0, 0, 0][..], &[0; 0x70]].concat();
    let data = [FINAL | BINARY, MASKED | 1, 0, 0, 0, 0, 7];
    client.write_all(&[&pong.repeat(300)[..], &data].concat()).await.unwrap();
    let mut server = WebSocket::new(far);
    let mut buffer = [0; READ];
    assert!(futures::FutureExt::now_or_never(server.read(&mut buffer)).is_none());
    assert_eq!(server.read_u8().await.unwrap(), 7);
}

/// Reads the byte 7 behind these frames, one byte at a time.
async fn read_behind(frames: &[u8], server: &mut WebSocket<DuplexStream>, client: &mut DuplexStream) -> io::Result<()> {
    client.write_all(&[frames, &[FINAL | BINARY, MASKED | 1, 0, 0, 0, 0, 7]].concat()).await?;
    while server.read_u8().await? != 7 {}
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_frames_without_data_ends_the_connection() {
    for first in [FINAL | PING, FINAL | PONG, FINAL | BINARY] {
        let (mut client, far) = duplex(1 << 20);
        let (mut server, allowed) = (WebSocket::new(far), [first, MASKED, 0, 0, 0, 0].repeat(1000));
        read_behind(&allowed, &mut server, &mut client).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        read_behind(&allowed, &mut server, &mut client).await.unwrap();
        let refused = read_behind(&allowed, &mut server, &mut client).await.unwrap_err();
        assert_eq!((refused.kind(), server.outgoing.status), (io::ErrorKind::InvalidData, Some(1008)));
    }
}

#[tokio::test(start_paused = true)]
async fn each_message_may_end_with_an_empty_fragment() {
    let (mut client, far) = duplex(1 << 20);
    let message = [BINARY, MASKED | 1, 0, 0, 0, 0, 1, FINAL | CONTINUATION, MASKED, 0, 0, 0, 0];
    read_behind(&message.repeat(5000), &mut WebSocket::new(far), &mut client).await.unwrap();
}
