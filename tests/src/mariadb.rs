//! Databases of single tests, on one MariaDB server.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Output, Stdio},
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
};

use parking_lot::Mutex;
use tempfile::TempDir;

use crate::server::{free_port, kill, spawn, wait_until};

/// An empty database for one test. All tests of this process use the same server, because a new one
/// takes a second. The server ends with the last test that uses it.
#[derive(Debug)]
pub struct MariaDatabase {
    name: String,
    server: Arc<Server>,
}

impl MariaDatabase {
    /// Creates a database.
    ///
    /// # Panics
    ///
    /// MariaDB is not installed or does not start.
    #[must_use]
    pub fn create() -> Self {
        static DATABASES: AtomicU32 = AtomicU32::new(0);
        let name = format!("test_{}", DATABASES.fetch_add(1, Ordering::Relaxed));
        let server = Server::shared();
        let created = server.execute(&format!("CREATE DATABASE {name}"));
        assert_success("CREATE DATABASE", &created);
        Self { name, server }
    }

    /// `mysql://root@127.0.0.1:<port>/<name>`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("mysql://root@127.0.0.1:{}/{}", self.server.port, self.name)
    }
}

/// A server that ends with this value. It does not wait for the disk.
#[derive(Debug)]
struct Server {
    child: Option<Child>,
    dir: TempDir,
    port: u16,
}

impl Server {
    fn shared() -> Arc<Self> {
        static SERVER: Mutex<Weak<Server>> = Mutex::new(Weak::new());
        let mut shared = SERVER.lock();
        if let Some(server) = shared.upgrade() {
            return server;
        }
        let server = Arc::new(Self::start());
        *shared = Arc::downgrade(&server);
        server
    }

    fn start() -> Self {
        let mut server = Self {
            child: None,
            dir: tempfile::tempdir().expect("a directory for the server"),
            port: 0,
        };
        server.create();
        // Another process may take the port before the server does.
        for _ in 0..10 {
            server.port = free_port();
            if server.run() {
                return server;
            }
        }
        panic!("mariadbd found no free port");
    }

    /// A command with the options that the installer and the server have in common.
    fn command(&self, program: &str) -> Command {
        let dir = self.dir.path().display();
        let mut command = Command::new(program);
        command
            .arg("--no-defaults")
            .arg(format!("--datadir={dir}/data"))
            .arg(format!("--tmpdir={dir}"))
            .arg("--skip-name-resolve")
            .arg("--innodb-buffer-pool-size=32M")
            .arg("--innodb-log-file-size=8M")
            .arg("--innodb-flush-log-at-trx-commit=0");
        command
    }

    fn create(&self) {
        let mut install = self.command("mariadb-install-db");
        // The account `root` has no password, and works for each user of the system.
        install.args(["--auth-root-authentication-method=normal", "--skip-test-db"]);
        let installed = output(&mut install, "mariadb-server-core");
        assert_success("mariadb-install-db", &installed);
    }

    /// Starts the process. Returns false if the port is in use.
    fn run(&mut self) -> bool {
        let path = self.dir.path().join("log");
        let log = fs::File::create(&path).expect("the log can be written");
        let mut command = self.command(server_program());
        command
            .arg("--bind-address=127.0.0.1")
            .arg(format!("--port={}", self.port))
            .arg(self.socket_option());
        // Without this option, MariaDB does not run as root.
        if rustix::process::getuid().is_root() {
            command.arg("--user=root");
        }
        command.stdin(Stdio::null()).stdout(Stdio::null());
        self.child = Some(spawn(command.stderr(log), "mariadb-server-core"));
        let mut ended = None;
        wait_until("MariaDB answers", || {
            let child = self.child.as_mut().expect("the server was started");
            ended = child.try_wait().expect("a child process");
            ended.is_some() || self.execute("SELECT 1").status.success()
        });
        if let Some(status) = ended {
            self.child = None;
            let log = fs::read_to_string(&path).unwrap_or_default();
            assert!(
                log.contains("Address already in use"),
                "mariadbd ended with {status}:\n{log}"
            );
            return false;
        }
        true
    }

    fn socket_option(&self) -> String {
        format!("--socket={}/socket", self.dir.path().display())
    }

    /// Uses the command-line client, so that plain `cargo test` builds no driver for MySQL.
    fn execute(&self, sql: &str) -> Output {
        let mut client = Command::new("mariadb");
        client
            .args(["--no-defaults", "--user=root", "--execute", sql])
            .arg(self.socket_option());
        output(&mut client, "mariadb-client-core")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.child.is_some() {
            kill(&mut self.child);
        }
    }
}

/// Debian installs the server in `/usr/sbin`, which is not in everybody's path.
fn server_program() -> &'static str {
    const DEBIAN: &str = "/usr/sbin/mariadbd";
    if Path::new(DEBIAN).exists() {
        DEBIAN
    } else {
        "mariadbd"
    }
}

fn output(command: &mut Command, package: &str) -> Output {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = spawn(command, package);
    child.wait_with_output().expect("a child process")
}

fn assert_success(what: &str, output: &Output) {
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what} failed:\n{printed}{errors}");
}
