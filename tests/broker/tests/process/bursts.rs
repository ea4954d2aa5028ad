//! Bursts of QoS 0 messages that are longer than the queue of a connection.

use std::time::Duration;

use anyhow::ensure;
use covey_codec::packet::Publish;
use covey_codec::{MqttStr, Packet, QoS};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, binary, free_port};
use futures::future::{try_join, try_join_all};
use tokio::process::Command;

use super::{folder, manifest};

/// Four times what the queue takes. Their bytes fit into the buffers of a socket, so the speed of the reader does not matter.
const MESSAGES: usize = 4000;

#[tokio::test]
async fn a_subscriber_whose_socket_has_room_gets_a_whole_burst_of_qos_0() -> Result<()> {
    let (folder, mut command) = (folder().await?, Command::new(binary()?));
    // With more threads, the kernel may suspend that of the subscriber for as long as the burst takes.
    command.env("TOKIO_WORKER_THREADS", "1");
    let local = Local::start_by(command, &manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let connect = async |id: String, user, clean_start| -> Result<Client> {
        let options = Options { clean_start, ..Options::new(&id, user, &local.password(user)?) };
        Ok(Client::admitted(&local.address(0), &options).await?.0)
    };
    let message = Publish { topic: MqttStr::new("jobs/a")?, payload: vec![0; 280].into(), ..Publish::default() };
    let message = Packet::Publish(message);
    for (is_transient, count) in [(true, 1), (true, 40), (false, 1)] {
        let mut subscriber = connect("deploy.one".into(), "worker", is_transient).await?;
        subscriber.subscribe_at("jobs/#", QoS::AtMostOnce).await?;
        let mut publishers = try_join_all((0..count).map(|n| connect(format!("p{n}"), "dispatcher", true))).await?;
        // The first bursts arrive in parts, until the receive window of the broker has grown.
        for _ in 0..8 {
            let bursts = publishers.iter_mut().map(|one| one.send_all(vec![&message; MESSAGES / count]));
            let read = async {
                for number in 0..MESSAGES {
                    let next = subscriber.delivery(Duration::from_secs(10)).await?;
                    ensure!(next.is_some(), "{number} messages of {count} publishers came; transient: {is_transient}");
                }
                Ok(())
            };
            try_join(try_join_all(bursts), read).await?;
        }
    }
    local.stop().await
}
