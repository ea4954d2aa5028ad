//! MariaDB and PostgreSQL of Debian, as processes of the test with their data in a temporary folder.

use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_tests::{Result, wait};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::process::{Child, Command};

/// Both servers refuse to run as root. This is the user `nobody`.
const NOBODY: u32 = 65_534;
/// Time in which a server accepts connections.
const START: Duration = Duration::from_mins(1);
/// Password of the user `covey` at the server.
pub(super) const PASSWORD: &str = "the broker's own";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    MariaDb,
    PostgreSql,
}

/// A server. Dropping it kills the process.
pub(super) struct Server {
    kind: Kind,
    data: PathBuf,
    port: u16,
    child: Option<Child>,
}

impl Server {
    /// Creates a server with an empty database `mqtt` and the user `covey`, and starts it.
    pub(super) async fn create(kind: Kind, folder: &Path, port: u16) -> Result<Self> {
        // Its user has to reach its folder.
        std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o711))?;
        let data = folder.join("database");
        std::fs::create_dir(&data)?;
        std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o700))?;
        if geteuid().is_root() {
            chown(&data, Some(NOBODY), Some(NOBODY))?;
        }
        let mut server = Self { kind, data, port, child: None };
        let mut setup = match kind {
            Kind::MariaDb => server.command(Path::new("/usr/bin/mariadb-install-db")),
            Kind::PostgreSql => server.command(&postgres("initdb")?),
        };
        match kind {
            Kind::MariaDb => setup
                .arg("--no-defaults")
                .arg(format!("--datadir={}", server.data.display()))
                .args(["--auth-root-authentication-method=normal", "--skip-test-db"]),
            Kind::PostgreSql => setup.arg(format!("--pgdata={}", server.data.display())).args([
                "--username=root",
                "--auth-local=trust",
                "--auth-host=scram-sha-256",
                "--no-sync",
            ]),
        };
        finished(setup).await?;
        server.start().await?;
        let user = PASSWORD.replace('\'', "''");
        let (create, grant) = match kind {
            Kind::MariaDb => {
                (format!("create user 'covey'@'%' identified by '{user}'"), "grant select on mqtt.* to 'covey'@'%'")
            }
            Kind::PostgreSql => (
                format!("create role covey login password '{user}'"),
                "alter default privileges grant select on tables to covey",
            ),
        };
        server.ask("", "create database mqtt").await?;
        server.run(&create).await?;
        server.run(grant).await?;
        Ok(server)
    }

    /// Starts the server and waits until it accepts connections.
    pub(super) async fn start(&mut self) -> Result<()> {
        let (data, port) = (self.data.display().to_string(), self.port.to_string());
        let mut command = match self.kind {
            Kind::MariaDb => self.command(Path::new("/usr/sbin/mariadbd")),
            Kind::PostgreSql => self.command(&postgres("postgres")?),
        };
        match self.kind {
            Kind::MariaDb => command.args(["--no-defaults", "--bind-address=127.0.0.1", "--skip-name-resolve"]).args([
                format!("--datadir={data}"),
                format!("--port={port}"),
                format!("--socket={data}/socket"),
            ]),
            Kind::PostgreSql => {
                command.args(["-D", &data, "-k", &data, "-p", &port, "-c", "listen_addresses=127.0.0.1"])
            }
        };
        self.child = Some(command.kill_on_drop(true).spawn()?);
        let answers = async || self.ask("", "select 1").await.ok().map(drop);
        wait::until("the database accepts connections", START, answers).await
    }

    /// Stops the server. Its connections end.
    pub(super) async fn stop(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the database does not run")?;
        let pid = Pid::from_raw(i32::try_from(child.id().context("the database has ended")?)?);
        // Both end their clients on this signal. PostgreSQL would wait for them on SIGTERM.
        kill_process(pid.context("not a process id")?, Signal::QUIT)?;
        tokio::time::timeout(START, child.wait()).await??;
        Ok(())
    }

    /// Runs statements in the database `mqtt`.
    pub(super) async fn run(&self, statements: &str) -> Result<()> {
        self.ask("mqtt", statements).await.map(drop)
    }

    /// Runs statements, and returns what the client of the database prints.
    pub(super) async fn ask(&self, database: &str, statements: &str) -> Result<Vec<u8>> {
        let data = self.data.display();
        let mut client = match self.kind {
            Kind::MariaDb => {
                let mut client = self.command(Path::new("/usr/bin/mariadb"));
                client.args(["--no-defaults", "--user=root"]).arg(format!("--socket={data}/socket"));
                client.args(["--execute", statements, database]);
                client
            }
            Kind::PostgreSql => {
                let mut client = self.command(Path::new("/usr/bin/psql"));
                let database = if database.is_empty() { "postgres" } else { database };
                client.args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--username=root"]);
                client.arg(format!("--host={data}")).arg(format!("--port={}", self.port));
                client.args(["--command", statements, database]);
                client
            }
        };
        client.kill_on_drop(true);
        finished(client).await
    }

    /// Returns a command that does not run as root, in a folder that its user may enter.
    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.data).env("LC_ALL", "C").stdin(Stdio::null());
        // As it starts, MariaDB deletes the temporary tables in this folder, including those of other servers.
        command.env("TMPDIR", &self.data);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

/// Returns the path of a program of PostgreSQL. Debian has them in a folder for each version.
fn postgres(program: &str) -> Result<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").context("PostgreSQL is not installed")?;
    let mut programs = versions.filter_map(|version| Some(version.ok()?.path().join("bin").join(program)));
    programs.find(|path| path.is_file()).with_context(|| format!("{program} is not installed"))
}

/// Runs a command to its end, and returns its output.
pub(super) async fn finished(mut command: Command) -> Result<Vec<u8>> {
    let output = command.output().await;
    let output = output.with_context(|| format!("failed to run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}
