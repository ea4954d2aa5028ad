//! A move from EMQX: its tables in MariaDB, and the autopaho worker of `tests/clients` behind HAProxy with TLS. One grant is
//! wrong. The users stay in the database at first, and are then imported.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, binary, free_port, free_ports};
use covey_tests::{Result, wait};
use tokio::process::{Child, Command};

use super::server::{Kind, PASSWORD, Server, finished};
use super::{EMQX_4, folder};
use crate::tls_secret;

const SOON: Duration = Duration::from_secs(30);
/// The worker may publish (2) where it should subscribe (1).
const GRANTS: &str = "delete from mqtt_acl where username = 'ann';
insert into mqtt_acl (username, access, topic) values ('ann', 2, 'jobs/#'), ('worker', 2, 'jobs/#')";
const CAN_I: &str = "can-i --file cluster.yaml worker subscribe jobs/deploy --qos 1";

fn cluster(database: u16, tls: &str) -> String {
    format!(
        r#"apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {{name: prod}}
spec:
  replicas: 1
  listeners:
  - {{name: mqtt, port: 1883}}
  - {{name: mqtts, protocol: mqtts, port: 8883, tls: {{secretName: prod-tls}}, proxyProtocol: {{trusted: [127.0.0.1/32]}}}}
  authentication:
    sql: {{host: 127.0.0.1, port: {database}, secretName: db-login, tls: false, cacheTtl: 5s}}
---
apiVersion: v1
kind: Secret
metadata: {{name: db-login}}
stringData: {{username: covey, password: "{PASSWORD}"}}
{tls}"#
    )
}

/// A broker behind HAProxy. All commands run in `folder`.
struct Site<'a> {
    folder: &'a Path,
    local: Local,
    /// Port of HAProxy.
    entrance: u16,
}

impl Site<'_> {
    fn haproxy(&self) -> Result<Child> {
        let (file, broker) = (self.folder.join("haproxy.cfg"), self.local.listener(0, 1));
        let defaults = "global\n maxconn 100\ndefaults\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n";
        fs::write(
            &file,
            format!("{defaults}listen mqtts\n bind 127.0.0.1:{}\n server a {broker} send-proxy-v2\n", self.entrance),
        )?;
        Ok(Command::new("haproxy").arg("-f").arg(file).kill_on_drop(true).spawn()?)
    }

    /// Runs `covey`, checks its exit code and a part of its output, and returns the output.
    async fn covey(&self, arguments: &str, code: i32, part: &str) -> Result<String> {
        let (mut command, input) =
            (Command::new(binary()?.canonicalize()?), File::open(self.folder.join("clients.txt"))?);
        let output = command.args(arguments.split(' ')).current_dir(self.folder).stdin(input).output().await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.code() == Some(code) && text.contains(part), "{arguments}: {output:?}");
        Ok(text)
    }

    fn journal(&self) -> String {
        fs::read_to_string(self.folder.join("journal")).unwrap_or_default()
    }

    /// Starts the worker, again and again until its SUBACK has this code: it subscribes once after each connect.
    async fn worker(&self, suback: ReasonCode) -> Result<Child> {
        let mut command = Command::new(self.folder.join("clients"));
        command.args([
            "worker",
            "-user",
            "worker",
            "-password",
            "open sesame",
            "-out",
            "journal",
            "-retry",
            "200ms",
            "-brokers",
        ]);
        command.arg(format!("mqtts://127.0.0.1:{}", self.entrance));
        command.env("SSL_CERT_FILE", "ca.crt").current_dir(self.folder).kill_on_drop(true);
        let attempt = async || {
            fs::write(self.folder.join("journal"), "").ok()?;
            let worker = command.spawn().ok()?;
            wait::until("a SUBACK", SOON, async || self.journal().find("jobs/deploy")).await.ok()?;
            self.journal().contains(&format!(r#""reason":{},"#, u8::from(suback))).then_some(worker)
        };
        wait::until("the worker has the expected SUBACK", SOON, attempt).await
    }

    async fn finds_the_wrong_grant(&self, who: &str) -> Result<()> {
        self.worker(ReasonCode::NotAuthorized).await?.kill().await?;
        let rules = "what is not allowed is denied. Its rules:\n  1. allow Publish to jobs/#\n";
        self.covey(CAN_I, 1, &format!("{who} allows it, and {rules}")).await.map(drop)
    }

    async fn delivers(&self, job: &str) -> Result<()> {
        self.covey(CAN_I, 0, "allow Subscribe to jobs/#").await?;
        let mut worker = self.worker(ReasonCode::GrantedQos1).await?;
        let (mut ann, _) = Client::admitted(&self.local.address(0), &super::ann("dispatcher")).await?;
        assert_eq!(ann.publish("jobs/deploy", job).await?, ReasonCode::Success);
        wait::until("the worker has the job", SOON, async || self.journal().find(job)).await?;
        Ok(worker.kill().await?)
    }

    /// Returns the manifests of the users that are in the database now.
    async fn import(&self, server: &Server) -> Result<String> {
        for table in ["mqtt_user", "mqtt_acl"] {
            fs::write(
                self.folder.join(table),
                server.ask("mqtt", &format!("select * from {table} order by id")).await?,
            )?;
        }
        self.covey("import emqx --cluster prod --users mqtt_user --acl mqtt_acl", 0, "MqttUser").await
    }
}

#[tokio::test]
async fn one_command_finds_the_wrong_grant_of_a_worker_in_the_database_and_after_the_import() -> Result<()> {
    let (folder, port) = (folder().await?, free_port()?);
    let (folder, mut build) = (folder.path(), Command::new("go"));
    build
        .args(["build", "-buildvcs=false", "-o"])
        .arg(folder.join("clients"))
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../clients"));
    finished(build).await?;
    let mut server = Server::create(Kind::MariaDb, folder, port).await?;
    server.run(&[EMQX_4, GRANTS].concat()).await?;
    let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let (file, cluster) =
        (folder.join("cluster.yaml"), cluster(port, &tls_secret(&tls.cert.pem(), &tls.signing_key.serialize_pem())));
    fs::write(&file, &cluster)?;
    fs::write(folder.join("ca.crt"), tls.cert.pem())?;
    let clients =
        ["worker", "eve"].map(|name| format!("Client(c, username={name}, peername=192.0.2.1:5000, keepalive=30)\n"));
    fs::write(folder.join("clients.txt"), clients.concat())?;
    let local = Local::start(&file, &folder.join(".covey"), free_ports(2)?).await?;
    let site = Site { folder, local, entrance: free_port()? };
    let _haproxy = site.haproxy()?;

    site.covey("replay --file cluster.yaml", 1, "\"eve\" that can log in\n2 clients, 1 of them").await?;
    site.finds_the_wrong_grant("user \"worker\" in the database").await?;
    Client::answered(&site.local.address(0), &Options::new("c", "eve", "guess")).await?;
    site.covey("denials --file cluster.yaml", 0, r#""eve" client "c" connect: BadUserNameOrPassword"#).await?;
    let denials =
        site.covey("denials --file cluster.yaml worker", 0, r#"subscribe "jobs/deploy": no rule allows it"#).await?;
    assert!(!denials.contains("eve"), "{denials}");
    let wrong = site.import(&server).await?;
    server.run("update mqtt_acl set access = 1 where username = 'worker'").await?;
    site.delivers("first job").await?;

    let right = site.import(&server).await?;
    server.stop().await?;
    fs::write(&file, format!("{cluster}{wrong}"))?;
    site.finds_the_wrong_grant("MqttUser worker").await?;
    fs::write(&file, format!("{cluster}{right}"))?;
    site.delivers("second job").await?;
    site.local.stop().await
}
