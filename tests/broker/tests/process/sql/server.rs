//! MariaDB and PostgreSQL of Debian, and MySQL of `tests/mysql`, as processes of the test with their data in a temporary folder.

use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_tests::{Result, wait};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::process::{Child, Command};

use crate::certificates::Authority;

/// Unprivileged user id under which the tests start database servers. The servers refuse to run as root.
const NOBODY: u32 = 65_534;
/// Time in which a server accepts connections.
const START: Duration = Duration::from_mins(1);
/// Password of the user `covey` at the server.
pub(super) const PASSWORD: &str = "the broker's own";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    MariaDb,
    MySql,
    PostgreSql,
}

/// A server. Dropping it kills the process.
pub(super) struct Server {
    kind: Kind,
    data: PathBuf,
    port: u16,
    child: Option<Child>,
    /// The issuer of the server's certificate for 127.0.0.1. Clients may also connect without TLS.
    pub(super) authority: Authority,
}

impl Server {
    /// Creates a server with an empty database `mqtt` and the user `covey`, and starts it.
    pub(super) async fn create(kind: Kind, folder: &Path, port: u16) -> Result<Self> {
        // Its user has to reach its folder.
        std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o711))?;
        let data = folder.join("database");
        std::fs::create_dir(&data)?;
        make_private(&data)?;
        let mut server = Self { kind, data, port, child: None, authority: Authority::new()? };
        server.initialize().await?;
        server.start().await?;
        let user = PASSWORD.replace('\'', "''");
        let (create, grant) = match kind {
            Kind::MariaDb | Kind::MySql => {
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

    /// Fills the data folder. The certificate and its key get the names that PostgreSQL looks for.
    async fn initialize(&self) -> Result<()> {
        let (program, options): (_, &[&str]) = match self.kind {
            Kind::MariaDb => (
                "/usr/bin/mariadb-install-db".into(),
                &["--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db"],
            ),
            Kind::MySql => (mysql("mysqld")?, &["--no-defaults", "--initialize-insecure"]),
            Kind::PostgreSql => (
                postgres("initdb")?,
                &["--username=root", "--auth-local=trust", "--auth-host=scram-sha-256", "--no-sync"],
            ),
        };
        let folder = if self.kind == Kind::PostgreSql { "--pgdata" } else { "--datadir" };
        let mut setup = self.command(&program);
        setup.args(options).arg(format!("{folder}={}", self.data.display()));
        finished(setup).await?;
        let (certificate, key) = self.authority.issue("127.0.0.1", 1)?;
        for (name, text) in [("server.crt", certificate), ("server.key", key)] {
            std::fs::write(self.data.join(name), text)?;
            make_private(&self.data.join(name))?;
        }
        Ok(())
    }

    /// Starts the server and waits until it accepts connections.
    pub(super) async fn start(&mut self) -> Result<()> {
        let (data, port) = (self.data.display().to_string(), self.port.to_string());
        let mut command = self.command(&match self.kind {
            Kind::MariaDb => "/usr/sbin/mariadbd".into(),
            Kind::MySql => mysql("mysqld")?,
            Kind::PostgreSql => postgres("postgres")?,
        });
        if self.kind == Kind::PostgreSql {
            command.args(["-D", &data, "-k", &data, "-p", &port, "-c", "listen_addresses=127.0.0.1", "-c", "ssl=on"]);
        } else {
            command.args(["--no-defaults", "--bind-address=127.0.0.1", "--skip-name-resolve", "--loose-mysqlx=OFF"]);
            command.args([
                format!("--datadir={data}"),
                format!("--port={port}"),
                format!("--socket={data}/socket"),
                format!("--ssl-cert={data}/server.crt"),
                format!("--ssl-key={data}/server.key"),
            ]);
        }
        self.child = Some(command.kill_on_drop(true).spawn()?);
        let answers = async || self.ask("", "select 1").await.ok().map(drop);
        wait::until("the database accepts connections", START, answers).await
    }

    /// Stops the server. Its connections end.
    pub(super) async fn stop(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the database does not run")?;
        let pid = Pid::from_raw(i32::try_from(child.id().context("the database has ended")?)?);
        // All end their clients on this signal. PostgreSQL would wait for them on SIGTERM.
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
            Kind::MariaDb | Kind::MySql => {
                let program = if self.kind == Kind::MySql { mysql("mysql")? } else { "/usr/bin/mariadb".into() };
                let mut client = self.command(&program);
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

/// Makes a file or a folder accessible only to the user that the servers run as.
fn make_private(path: &Path) -> Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(if path.is_dir() { 0o700 } else { 0o600 }))?;
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(())
}

/// Returns the path of a program of MySQL. Those in `PATH` may be links to MariaDB.
#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
fn mysql(program: &str) -> Result<PathBuf> {
    let folder = std::env::var("MYSQL_BIN").context("set MYSQL_BIN to the folder that `tests/mysql` prints")?;
    Ok(Path::new(&folder).join(program))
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
