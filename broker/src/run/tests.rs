//! Names of nodes, and probes while the disk is opened.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Requests a path. Panics without an answer within five seconds.
async fn get(address: SocketAddr, path: &str) -> String {
    let limit = Duration::from_secs(5);
    tokio::time::timeout(limit, answer(address, path)).await.expect("the HTTP port answers")
}

async fn answer(address: SocketAddr, path: &str) -> String {
    let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn a_broker_whose_disk_is_being_opened_is_live_and_not_ready() {
    let process = Arc::new(Process::new(Metrics::new("0", "0").unwrap()));
    let http = listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = http.local_addr().unwrap();
    let (done, disk) = tokio::sync::oneshot::channel::<()>();
    let (starting, opening) = (process.clone(), async { disk.await.map_err(|_| Error::Bind("x".into())) });
    let opened = tokio::spawn(async move { starting.open(http, opening).await });
    assert!(get(address, "/livez").await.starts_with("HTTP/1.1 200"));
    let ready = get(address, "/readyz").await;
    assert!(ready.starts_with("HTTP/1.1 503") && ready.contains("\ndisk\n"), "{ready}");
    let metrics = get(address, "/metrics").await;
    assert!(metrics.contains("mqtt_broker_readiness_check{check=\"disk\"} 0\n"), "{metrics}");
    done.send(()).unwrap();
    opened.await.unwrap().unwrap();
    let ready = get(address, "/readyz").await;
    assert!(ready.starts_with("HTTP/1.1 503") && !ready.contains("\ndisk\n"), "{ready}");
    process.stop.cancel();
    process.tasks.close();
    process.tasks.wait().await;
}

#[tokio::test]
async fn a_disk_that_is_refused_ends_the_start() {
    let process = Process::new(Metrics::new("0", "0").unwrap());
    let http = listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let refused = process.open(http, std::future::ready(Err::<(), _>(Error::Name("x".into())))).await;
    assert!(matches!(refused, Err(Error::Name(_))));
    assert!(process.readiness.failing().contains(&Check::Disk));
}

#[test]
fn the_ordinal_is_the_end_of_the_name() {
    assert_eq!(ordinal_of("prod-eu-12").unwrap(), Ordinal::new(12));
    assert!(ordinal_of("prod").is_err());
}
