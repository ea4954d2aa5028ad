//! A client that behaves, and measures how long its messages take.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Context as _;
use covey_codec::ReasonCode;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::Local;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The user of the probes. Attackers are anonymous.
pub(super) const USER: &str = "---\napiVersion: covey.io/v1alpha1\nkind: MqttUser\nmetadata: {name: other}\nspec:\n  \
                               clusterRef: {name: prod}\n  authentication: {password: {generate: true}}\n  \
                               acl: [{allow: [Publish, Subscribe], topics: [durable, transient]}]\n";
/// Pause between two messages.
const PAUSE: Duration = Duration::from_millis(5);
/// Longest wait for a message.
const LIMIT: Duration = Duration::from_secs(10);

/// Latencies of a client that publishes to itself at QoS 1, with its client id as the topic. It has a thread of its own, where no
/// attacker delays it.
pub(super) struct Probe {
    latencies: mpsc::UnboundedReceiver<Duration>,
}

impl Probe {
    /// Starts a client with a durable session on the first broker of a cluster that has [`USER`].
    pub(super) fn durable(local: &Local) -> Result<Self> {
        Self::start(local, "durable", false)
    }

    /// The same with a transient session.
    pub(super) fn transient(local: &Local) -> Result<Self> {
        Self::start(local, "transient", true)
    }

    /// The client stops when the result is dropped. Each kind has an address, and so rates, of its own. Attackers have others.
    fn start(local: &Local, client_id: &str, clean_start: bool) -> Result<Self> {
        let options = Options::new(client_id, "other", &local.password("other")?);
        let from = Some(Ipv4Addr::new(127, 0, 0, 2 + u8::from(clean_start)));
        let (address, options) = (local.address(0), Options { clean_start, from, ..options });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (sender, latencies) = mpsc::unbounded_channel();
        std::thread::spawn(move || runtime.block_on(measure(&address, &options, &sender)));
        Ok(Self { latencies })
    }

    /// Waits for the message that is on its way, which may be the slowest, and returns the 99th percentile of the latencies since
    /// the last call.
    ///
    /// # Errors
    /// Fails if the client has lost its connection, or its message does not arrive.
    pub(super) async fn p99(&mut self) -> Result<Duration> {
        let mut latencies: Vec<Duration> = std::iter::from_fn(|| self.latencies.try_recv().ok()).collect();
        latencies.push(self.latencies.recv().await.context("another client has lost its connection or its message")?);
        latencies.sort_unstable();
        latencies.get(latencies.len() * 99 / 100).copied().context("no message of another client has arrived")
    }
}

/// Sends messages until one fails, or nobody wants the latencies any more.
async fn measure(address: &str, options: &Options, latencies: &mpsc::UnboundedSender<Duration>) -> Result<()> {
    let (mut client, _) = Client::admitted(address, options).await?;
    client.subscribe(&options.client_id).await?;
    loop {
        let begin = Instant::now();
        anyhow::ensure!(client.publish(&options.client_id, "x").await? == ReasonCode::Success, "refused");
        client.message(LIMIT).await?.context("no message")?;
        if latencies.send(begin.elapsed()).is_err() {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
}
