//! A PostgreSQL server that tests can kill and restart.

use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::Signal;
use sqlx::{PgPool, postgres::PgPoolOptions};
use tempfile::TempDir;

use crate::server::{free_port, kill, signal, spawn, wait_until};

/// A server that ends with this value.
#[derive(Debug)]
pub struct PostgresServer {
    child: Option<Child>,
    programs: Programs,
    dir: TempDir,
    port: u16,
}

impl PostgresServer {
    /// Starts a server on a free port. It does not wait for the disk.
    ///
    /// # Panics
    ///
    /// PostgreSQL is not installed or does not start.
    #[must_use]
    pub fn start() -> Self {
        Self::with(&["fsync = off"])
    }

    /// Starts a server with these lines in its configuration file.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with(config: &[&str]) -> Self {
        Self::with_files(config, &[])
    }

    fn with_files(config: &[&str], files: &[(&str, &str)]) -> Self {
        let programs = Programs::find();
        let dir = tempfile::tempdir().expect("a directory for the server");
        if let Some((user, group)) = programs.user {
            chown(dir.path(), Some(user), Some(group)).expect("root may change the owner");
        }
        let mut server = Self {
            child: None,
            programs,
            dir,
            port: 0,
        };
        server.create();
        for (name, content) in files {
            server.write_private(name, content);
        }
        // Another process may take the port before the server does.
        for _ in 0..10 {
            server.port = free_port();
            server.configure(config);
            if server.run() {
                return server;
            }
        }
        panic!("postgres found no free port");
    }

    /// Starts a server that accepts only TLS connections. The certificate and its key are PEM.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with_tls(certificate: &str, key: &str) -> Self {
        Self::with_rules(certificate, key, "hostssl all all 127.0.0.1/32 trust\n")
    }

    /// Like [`with_tls`](Self::with_tls), but the server also accepts connections without TLS.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with_optional_tls(certificate: &str, key: &str) -> Self {
        Self::with_rules(certificate, key, "host all all 127.0.0.1/32 trust\n")
    }

    /// Starts a server at which each role but `postgres` must log in with SCRAM.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with_passwords() -> Self {
        let rules =
            "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n";
        Self::with_files(&["fsync = off"], &[("pg_hba.conf", rules)])
    }

    fn with_rules(certificate: &str, key: &str, rules: &str) -> Self {
        let files = [
            ("server.crt", certificate),
            ("server.key", key),
            ("pg_hba.conf", rules),
        ];
        Self::with_files(&["fsync = off", "ssl = on"], &files)
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn create(&self) {
        let mut initdb = self.programs.command("initdb");
        initdb
            .arg("--pgdata")
            .arg(self.data())
            .args(["--username", "postgres", "--auth", "trust"])
            .args(["--encoding", "UTF8", "--no-locale", "--no-sync"])
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let created = spawn(&mut initdb, "postgresql")
            .wait_with_output()
            .expect("a child process");
        let errors = String::from_utf8_lossy(&created.stderr);
        assert!(created.status.success(), "initdb failed:\n{errors}");
    }

    /// PostgreSQL rejects a key that other users can read.
    fn write_private(&self, name: &str, content: &str) {
        let path = self.data().join(name);
        fs::write(&path, content).expect("the file can be written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("the file exists");
        if let Some((user, group)) = self.programs.user {
            chown(&path, Some(user), Some(group)).expect("root may change the owner");
        }
    }

    fn configure(&self, config: &[&str]) {
        let mut lines = vec![
            format!("port = {}", self.port),
            "listen_addresses = '127.0.0.1'".to_owned(),
            "unix_socket_directories = ''".to_owned(),
            "shared_buffers = 16MB".to_owned(),
        ];
        lines.extend(config.iter().map(|&line| line.to_owned()));
        let written = fs::write(self.data().join("postgresql.conf"), lines.join("\n") + "\n");
        written.expect("the configuration can be written");
    }

    /// Starts the process. Returns false if the port or the memory of a killed server is still in
    /// use.
    fn run(&mut self) -> bool {
        let path = self.dir.path().join("log");
        let log = fs::File::create(&path).expect("the log can be written");
        let mut command = self.programs.command("postgres");
        command.arg("-D").arg(self.data());
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = spawn(command.stderr(log), "postgresql");
        let mut ended = None;
        wait_until("PostgreSQL answers", || {
            ended = child.try_wait().expect("a child process");
            ended.is_some() || self.is_ready()
        });
        if let Some(status) = ended {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let temporary = ["Address already in use", "is still in use", "lock file"];
            assert!(
                temporary.iter().any(|reason| log.contains(reason)),
                "postgres ended with {status}:\n{log}"
            );
            return false;
        }
        self.child = Some(child);
        true
    }

    fn is_ready(&self) -> bool {
        let status = self
            .programs
            .command("pg_isready")
            .args(["--quiet", "--host", "127.0.0.1", "--port"])
            .arg(self.port.to_string())
            .status();
        status.is_ok_and(|status| status.success())
    }

    /// The port at 127.0.0.1. It stays the same after a restart.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// `postgres://postgres@127.0.0.1:<port>/postgres`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// A pool with at most this many connections.
    ///
    /// # Panics
    ///
    /// Never, because the address is valid.
    #[must_use]
    pub fn pool(&self, connections: u32) -> PgPool {
        PgPoolOptions::new()
            .max_connections(connections)
            .connect_lazy(&self.url())
            .expect("the address is valid")
    }

    /// Kills the server.
    ///
    /// # Panics
    ///
    /// The server is not running.
    pub fn kill(&mut self) {
        kill(&mut self.child);
    }

    /// Starts the server again with its data. Kills it first if it is running.
    ///
    /// # Panics
    ///
    /// The server does not start.
    pub fn restart(&mut self) {
        if self.child.is_some() {
            self.kill();
        }
        wait_until("the port of PostgreSQL is free again", || self.run());
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // A killed server would leave its shared memory behind.
            signal(&child, Signal::QUIT);
            child.wait().expect("the server ends");
        }
    }
}

/// The folder of the programs, and the user that runs them. PostgreSQL does not run as root.
#[derive(Debug)]
struct Programs {
    dir: Option<PathBuf>,
    user: Option<(u32, u32)>,
}

impl Programs {
    /// Finds the latest version where Debian and Ubuntu install it. Without it, `PATH` is used.
    fn find() -> Self {
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
        let bins = versions.flatten().filter_map(|version| {
            let number: u32 = version.file_name().to_str()?.parse().ok()?;
            let bin = version.path().join("bin");
            bin.join("initdb").exists().then_some((number, bin))
        });
        Self {
            dir: bins.max().map(|(_, bin)| bin),
            user: is_root().then(postgres_user),
        }
    }

    fn command(&self, name: &str) -> Command {
        let dir = self.dir.as_deref().unwrap_or_else(|| Path::new(""));
        let mut command = Command::new(dir.join(name));
        if let Some((user, group)) = self.user {
            command.uid(user).gid(group);
        }
        // The user must have access to the working directory.
        command.current_dir("/");
        command
    }
}

fn is_root() -> bool {
    rustix::process::getuid().is_root()
}

/// The user that the package of PostgreSQL creates, and its group.
fn postgres_user() -> (u32, u32) {
    let users = fs::read_to_string("/etc/passwd").expect("the list of users");
    let user = users.lines().find_map(|line| {
        let mut fields = line.strip_prefix("postgres:")?.split(':').skip(1);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    });
    user.expect("PostgreSQL does not run as root: create a user `postgres`")
}
