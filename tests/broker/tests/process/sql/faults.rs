//! Databases that are down, slow or wrong. A relay between broker and server makes the faults of the connection.

use std::future::pending;

use anyhow::Context as _;
use covey_codec::ReasonCode;
use covey_tests::client::Client;
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::server::{Kind, Server};
use super::{EMQX_4, EMQX_5, POSTGRESQL, WITHIN, ann, folder, is_down, manifest};

/// What the relay sends in place of the server before it falls silent; `None` while it passes everything on.
type Fault = Option<&'static [u8]>;

async fn relay(listener: TcpListener, port: u16, fault: watch::Receiver<Fault>) {
    while let Ok((mut near, _)) = listener.accept().await {
        let mut fault = fault.clone();
        tokio::spawn(async move {
            let mut far = TcpStream::connect(("127.0.0.1", port)).await?;
            let bytes = tokio::select! {
                biased;
                fault = fault.wait_for(Option::is_some) => fault?.unwrap_or_default(),
                _ = copy_bidirectional(&mut near, &mut far) => return Result::Ok(()),
            };
            near.write_all(bytes).await?;
            pending().await
        });
    }
}

async fn queries(local: &Local, result: &str) -> Result<u64> {
    let (name, metrics) = (
        format!("mqtt_broker_auth_source_queries_total{{result=\"{result}\",source=\"sql\"}} "),
        local.metrics(0).await?,
    );
    Ok(metrics.lines().find_map(|line| line.strip_prefix(&name)).context(name)?.parse()?)
}

/// The client of the tests waits for 10 s, which bounds the time of the answer.
async fn is_closed(local: &Local) -> Result<()> {
    assert_eq!(Client::open(&local.address(0), &ann("new")).await?.1.reason, ReasonCode::ServerUnavailable);
    Ok(())
}

/// `truncated` is a first packet of the server that ends too early. `flood` gives ann too many rules.
async fn fails_closed(kind: Kind, tables: &str, settings: &str, truncated: &'static [u8], flood: &str) -> Result<()> {
    let (folder, port, listener) = (folder().await?, free_port()?, TcpListener::bind("127.0.0.1:0").await?);
    let mut server = Server::create(kind, folder.path(), port).await?;
    let (file, fault) =
        (manifest(&folder, listener.local_addr()?.port(), "1h", settings)?, watch::Sender::new(Some(truncated)));
    tokio::spawn(relay(listener, port, fault.subscribe()));
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    is_down(&local, 1).await?;
    is_closed(&local).await?;
    server.run(tables).await?;
    fault.send_replace(None);

    let (mut client, _) = Client::admitted(&local.address(0), &ann("c1")).await?;
    let before = queries(&local, "success").await?;
    for number in 0..10_000 {
        client.tell(&format!("plant/ann/{number}"), "x").await?;
    }
    assert_eq!(client.publish("plant/ann/last", "x").await?, ReasonCode::NoMatchingSubscribers);
    assert!(before >= 2 && queries(&local, "success").await? == before, "a publish costs no query");

    Client::admitted(&local.address(0), &ann("c1")).await?;
    fault.send_replace(Some(b""));
    is_closed(&local).await?;
    is_down(&local, 1).await?;
    assert_eq!(queries(&local, "cached").await?, 0);
    Client::admitted(&local.address(0), &ann("c1")).await?;
    assert!(queries(&local, "cached").await? > 0);
    let log = || std::fs::read_to_string(local.log(0)).unwrap_or_default();
    wait::until("the log says so", WITHIN, async || log().find("login answered from the cache")).await?;
    fault.send_replace(None);
    is_down(&local, 0).await?;

    for change in [flood, "drop table mqtt_acl"] {
        server.run(change).await?;
        is_closed(&local).await?;
    }
    server.stop().await?;
    is_closed(&local).await?;
    is_down(&local, 1).await?;
    local.stop().await
}

#[tokio::test]
async fn a_mariadb_that_is_down_slow_or_wrong_admits_no_new_client() -> Result<()> {
    let flood = "insert into mqtt_acl (username, access, topic) select 'ann', 3, '#' from seq_1_to_300";
    // The probe has an empty client id and finds all these rows, which is no outage.
    let others = "insert into mqtt_acl (username, clientid, access, topic) select 'bob', '', 3, 'b' from seq_1_to_300";
    fails_closed(Kind::MariaDb, &format!("{EMQX_4}{others}"), "", b"\x02\0\0\0\x0a\0", flood).await
}

#[tokio::test]
async fn a_postgresql_that_is_down_slow_or_wrong_admits_no_new_client() -> Result<()> {
    let flood = "insert into mqtt_acl (username, permission, action, topic) select 'ann', 'allow', 'all', '#' \
                 from generate_series(1, 300)";
    fails_closed(Kind::PostgreSql, EMQX_5, POSTGRESQL, b"R\0\0\0\x04", flood).await
}
