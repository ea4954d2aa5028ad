//! The command and the configuration of a pod, as the operator builds them. Only paths, addresses and ports are replaced.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use covey_operator::cluster::build::children;
use covey_operator::cluster::evictions::Evictions;
use covey_operator::cluster::validate::{ImageDefaults, validate};
use covey_operator::scrape;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use super::{SOON, all_are_served, anonymous, is_refused, metric};
use crate::folder;

/// `rollout.drain.deadline` in seconds.
const DRAIN: u64 = 3;
/// It changes with each reload.
const STARTED: &str = "haproxy_process_start_time_seconds";

/// Returns command and configuration for a cluster with this spec, with all volumes in `folder`.
fn built(spec: &Value, folder: &Path) -> Result<(Vec<String>, String)> {
    let cluster = json!({"metadata": {"name": "prod", "namespace": "iot", "uid": "u"}, "spec": spec});
    let cluster = validate(&serde_json::from_value(cluster)?, &ImageDefaults::default())?;
    let evictions = Evictions { protected: vec![], min_available: 0, protect_unready: false };
    let proxy = children(&cluster, &evictions, &[], None).proxy.context("the spec has no proxy")?;
    let template = proxy.deployment.and_then(|all| all.spec).map(|spec| spec.template);
    let template = template.or_else(|| Some(proxy.daemon_set?.spec?.template));
    let container = template.and_then(|template| template.spec?.containers.pop()).context("no container")?;
    let mounts = container.volume_mounts.unwrap_or_default();
    let here = |text: String| {
        mounts.iter().fold(text, |text, mount| text.replace(&mount.mount_path, &folder.to_string_lossy()))
    };
    let config = proxy.config_map.data.and_then(|mut data| data.remove("haproxy.cfg")).context("no file")?;
    Ok((container.command.into_iter().flatten().map(here).collect(), here(config)))
}

#[tokio::test]
async fn haproxy_accepts_what_the_operator_writes() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("haproxy.cfg");
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    std::fs::write(folder.path().join("tls.crt"), own.cert.pem())?;
    std::fs::write(folder.path().join("tls.key"), own.signing_key.serialize_pem())?;
    let tls = json!({"secretName": "prod-tls"});
    let many: Vec<Value> =
        (0..8).map(|number| json!({"name": format!("listener-{number}"), "port": 1883 + number})).collect();
    let trusted = json!({"trusted": ["10.0.0.0/8", "fd00::/8"]});
    let secure = json!([
        {"name": "mqtts", "protocol": "mqtts", "port": 8883, "tls": tls, "proxyProtocol": trusted},
        {"name": "wss", "protocol": "wss", "port": 8443, "tls": tls},
    ]);
    for spec in [
        json!({"proxy": {}}),
        json!({"proxy": {"kind": "DaemonSet", "resources": {"limits": {"memory": "8Gi"}}}}),
        json!({"proxy": {}, "listeners": many}),
        json!({"proxy": {"stickyByClientId": ["mqtt"]}, "replicas": 99}),
        json!({"proxy": {}, "listeners": secure}),
        json!({"proxy": {"terminateTls": ["wss"]}, "listeners": secure}),
        json!({"proxy": {"terminateTls": ["mqtts", "wss"], "stickyByClientId": ["mqtts"]}, "listeners": secure}),
    ] {
        std::fs::write(&file, built(&spec, folder.path())?.1)?;
        let mut check = Command::new("haproxy");
        check.args(["-c", "-f"]).arg(&file).env("BIND", "::").env("CLUSTER_DOMAIN", "cluster.local");
        let output = check.output().await.context("haproxy does not run: install it")?;
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && !said.contains("WARNING"), "{spec}: {said}");
    }
    Ok(())
}

/// Says that every name has the address 127.0.0.1. It is slow, so that clients meet a new process that knows no broker yet.
async fn name_server(socket: UdpSocket) -> Result<()> {
    const TYPE_A: [u8; 4] = [0, 1, 0, 1];
    let mut bytes = [0; 512];
    loop {
        let (_, from) = socket.recv_from(&mut bytes).await?;
        let (header, rest) = bytes.split_at(12);
        let name = rest.iter().position(|byte| *byte == 0).context("no name")?;
        let question = rest.get(..name + 5).context("no question")?;
        let has_answer = question.ends_with(&TYPE_A);
        let mut answer =
            [header.split_at(2).0, &[0x81, 0x80, 0, 1, 0, has_answer.into(), 0, 0, 0, 0], question].concat();
        if has_answer {
            answer.extend([&[0xc0, 12][..], &TYPE_A, &[0, 0, 0, 1, 0, 4, 127, 0, 0, 1]].concat());
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
        socket.send_to(&answer, from).await?;
    }
}

/// The container of HAProxy in front of one broker.
struct Pod {
    script: Child,
    pid: Pid,
    files: Files,
    /// Where clients connect.
    address: String,
    http: u16,
    _broker: Local,
}

struct Files {
    folder: PathBuf,
    /// What is replaced in each configuration.
    edits: Vec<(&'static str, String)>,
}

impl Files {
    /// Replaces the configuration atomically, as a kubelet does, with that for `spec.proxy` and more lines. Returns the command.
    fn write(&self, proxy: &Value, more: &str) -> Result<Vec<String>> {
        let spec = json!({"proxy": proxy, "rollout": {"drain": {"deadline": format!("{DRAIN}s")}}});
        let (command, mut config) = built(&spec, &self.folder)?;
        for (from, to) in &self.edits {
            anyhow::ensure!(config.contains(from), "the configuration has no {from}");
            config = config.replace(from, to);
        }
        std::fs::write(self.folder.join("new"), config + more)?;
        std::fs::rename(self.folder.join("new"), self.folder.join("haproxy.cfg"))?;
        Ok(command)
    }
}

impl Pod {
    /// Starts it with smaller `bounds` in its configuration, and waits until it is ready.
    async fn start(folder: &Path, bounds: &[(&'static str, &str)]) -> Result<Self> {
        let (file, port) = (folder.join("cluster.yaml"), free_port()?);
        let listener = "listeners: [{name: mqtt, port: 1883, proxyProtocol: {trusted: [127.0.0.0/8]}}]";
        std::fs::write(&file, anonymous(1, listener))?;
        let broker = Local::start(&file, &folder.join("data"), port).await?;
        let names = UdpSocket::bind("127.0.0.1:0").await?;
        let (address, http) = (format!("127.0.0.1:{}", port + 1), port + 2);
        let mut edits = vec![
            ("parse-resolv-conf", format!("nameserver test {}", names.local_addr()?)),
            ("${CLUSTER_DOMAIN}:11883", format!("test:{port}")),
            ("port 9464", format!("port {}", broker.http_port(0)?)),
            ("${BIND}:1883", address.clone()),
            ("${BIND}:9464", format!("127.0.0.1:{http}")),
        ];
        edits.extend(bounds.iter().map(|(from, to)| (*from, (*to).to_owned())));
        tokio::spawn(name_server(names));
        let files = Files { folder: folder.to_owned(), edits };
        let command = files.write(&json!({}), "")?;
        let (program, arguments) = command.split_first().context("no command")?;
        let log = File::create(folder.join("log"))?;
        let script = Command::new(program).args(arguments).stdout(log).process_group(0).spawn()?;
        let pid = script.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("it has ended")?;
        let pod = Self { script, pid, files, address, http, _broker: broker };
        wait::until("it is ready", SOON, async || scrape::get("127.0.0.1", http, "/readyz", SOON).await.ok()).await?;
        Ok(pod)
    }

    /// Connects once, without a second attempt.
    async fn connect(&self, id: &str) -> Result<Client> {
        let (client, answer) =
            Client::open(&self.address, &Options::anonymous(id)).await.context("a client is refused")?;
        assert_eq!(answer.reason, covey_codec::ReasonCode::Success);
        Ok(client)
    }

    /// Changes the configuration and waits for the new process, while new clients come without a pause.
    async fn reload(&self, proxy: &Value) -> Result<()> {
        let (before, begin) = (metric(self.http, STARTED).await?, Instant::now());
        self.files.write(proxy, "")?;
        let mut is_new = false;
        while !is_new {
            anyhow::ensure!(begin.elapsed() < SOON, "no reload");
            is_new = metric(self.http, STARTED).await.is_ok_and(|now| now != before);
            self.connect("passing").await?.leave().await?;
        }
        Ok(())
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        // It may have ended.
        kill_process_group(self.pid, Signal::KILL).unwrap_or_default();
    }
}

#[tokio::test]
async fn a_reload_of_haproxy_drops_nobody_and_a_bad_file_changes_nothing() -> Result<()> {
    let folder = folder().await?;
    let mut pod = Pod::start(folder.path(), &[("max-reloads 8", "max-reloads 2")]).await?;
    let (plain, sticky) = (json!({}), json!({"stickyByClientId": ["mqtt"]}));
    let mut oldest = vec![];
    for number in 0..50 {
        oldest.push(pod.connect(&format!("old-{number}")).await?);
    }
    pod.reload(&sticky).await?;
    let mut later = vec![pod.connect("second").await?];

    let started = metric(pod.http, STARTED).await?;
    pod.files.write(&sticky, "nonsense\n")?;
    is_refused(&folder.path().join("log")).await?;
    assert_eq!(metric(pod.http, STARTED).await?, started);
    later.push(pod.connect("third").await?);

    pod.reload(&plain).await?;
    let started = metric(pod.http, STARTED).await?;
    pod.files.write(&json!({"image": "haproxy:3.4"}), "")?;
    // Longer than a reload takes, and than the deadline of a pod that stops.
    tokio::time::sleep(Duration::from_secs(DRAIN + 1)).await;
    assert_eq!(metric(pod.http, STARTED).await?, started, "a file for other pods is reloaded");
    all_are_served(&mut oldest).await?;

    // One more than a process survives.
    pod.reload(&sticky).await?;
    for client in oldest {
        client.closed(SOON).await?;
    }
    later.push(pod.connect("fourth").await?);

    let signalled = Instant::now();
    kill_process(pod.pid, Signal::USR1)?;
    wait::until("it takes no more clients", SOON, async || TcpStream::connect(&pod.address).await.err()).await?;
    all_are_served(&mut later).await?;
    assert!(timeout(SOON, pod.script.wait()).await??.success());
    assert!(signalled.elapsed().as_secs() >= DRAIN);
    for client in later {
        client.closed(SOON).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_full_haproxy_answers_probes_and_closes_silent_sockets() -> Result<()> {
    let folder = folder().await?;
    let waits = "tcp-request connection expect-proxy layer4 if { src 127.0.0.1 }\n  default_backend";
    let bounds =
        [("maxconn 32800", "maxconn 42"), ("gt 32768", "gt 10"), (" 20s\n", " 3s\n"), ("default_backend", waits)];
    let pod = Pod::start(folder.path(), &bounds).await?;
    let direct = Options { from: Some([127, 0, 0, 2].into()), ..Options::anonymous("idle") };
    let (idle, _) = Client::admitted(&pod.address, &direct).await?;
    let mut silent = vec![];
    for _ in 0..45 {
        // The reset of one that is too many can come before the connection is reported.
        silent.extend(TcpStream::connect(&pod.address).await);
    }
    // The request for the metrics is one of them.
    let is_full =
        async || (metric(pod.http, "haproxy_process_current_connections").await.ok()? == [11.0]).then_some(());
    wait::until("it has as many clients as it takes", SOON, is_full).await?;
    assert_eq!(metric(pod.http, "haproxy_process_max_connections").await?, [42.0]);
    for mut socket in silent {
        assert!(timeout(SOON, socket.read_u8()).await?.is_err());
    }
    all_are_served(&mut [idle]).await?;
    Client::admitted(&pod.address, &direct).await.map(drop)
}

#[tokio::test]
async fn silent_sockets_of_one_address_leave_room_in_haproxy_for_other_addresses() -> Result<()> {
    let folder = folder().await?;
    // The sockets wait for a header, as they would for their TLS handshake.
    let waits = "tcp-request connection expect-proxy layer4 if { src 127.0.0.1 }\n  default_backend";
    let bounds = [("gt 32768", "gt 24"), ("gt 28672", "gt 21"), (" 20s\n", " 1h\n"), ("default_backend", waits)];
    let pod = Pod::start(folder.path(), &bounds).await?;
    let mut silent = vec![];
    for _ in 0..45 {
        silent.extend(TcpStream::connect(&pod.address).await);
    }
    // The request for the metrics is one of them.
    let is_crowded =
        async || (metric(pod.http, "haproxy_process_current_connections").await.ok()? == [22.0]).then_some(());
    wait::until("the address has what it may have", SOON, is_crowded).await?;
    let other = Options { from: Some([127, 0, 0, 2].into()), ..Options::anonymous("other") };
    Client::admitted(&pod.address, &other).await.map(drop)
}

#[tokio::test]
async fn idle_sockets_on_the_http_port_of_haproxy_keep_neither_probes_nor_clients_out() -> Result<()> {
    let folder = folder().await?;
    // No timeout makes room while the test runs.
    let bounds = [("maxconn 32800", "maxconn 42"), ("http-request 5s", "http-request 1h"), ("client 10s", "client 1h")];
    let pod = Pod::start(folder.path(), &bounds).await?;
    let mut idle = vec![];
    for _ in 0..45 {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 2], 0).into())?;
        // The reset of one that is too many can come before the connection is reported.
        idle.extend(timeout(SOON, socket.connect(([127, 0, 0, 1], pod.http).into())).await?);
    }
    scrape::get("127.0.0.1", pod.http, "/livez", SOON).await?;
    pod.connect("late").await.map(drop)
}
