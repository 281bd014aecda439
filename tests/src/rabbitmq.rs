//! RabbitMQ servers on free ports.

use std::{
    env,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Arc, LazyLock},
    time::Duration,
};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::server::{free_port, kill, signal, spawn, wait_until};

/// The program on Debian and Ubuntu. The one in `PATH` is a script that runs it as another user.
const PROGRAM: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

/// A server that ends with this value, or with this process. It keeps its data when it is killed.
#[derive(Debug)]
pub struct RabbitServer {
    child: Option<Child>,
    /// The name server of Erlang. It ends when its input is closed.
    epmd: Child,
    dir: TempDir,
    ports: Ports,
    config: String,
}

#[derive(Debug, Clone, Copy)]
struct Ports {
    clients: u16,
    epmd: u16,
    nodes: u16,
}

impl RabbitServer {
    /// Starts a server.
    ///
    /// # Panics
    ///
    /// RabbitMQ is not installed or does not start.
    #[must_use]
    pub fn start() -> Self {
        Self::with_config("")
    }

    /// Starts a server with these additional lines in `rabbitmq.conf`.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with_config(config: &str) -> Self {
        // Another process may take a port before the server does.
        for _ in 0..10 {
            let ports = Ports {
                clients: free_port(),
                epmd: free_port(),
                nodes: free_port(),
            };
            let dir = tempfile::tempdir().expect("a directory for the server");
            let mut server = Self {
                child: None,
                epmd: start_epmd(ports.epmd, dir.path()),
                dir,
                ports,
                config: config.to_owned(),
            };
            if server.run() {
                return server;
            }
        }
        panic!("rabbitmq-server found no free port");
    }

    /// The server that all tests of this process share, because a new one takes some seconds. It
    /// ends with this process.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn shared() -> Arc<Self> {
        static SERVER: LazyLock<Arc<RabbitServer>> =
            LazyLock::new(|| Arc::new(RabbitServer::start()));
        Arc::clone(&SERVER)
    }

    fn command(&self) -> Command {
        let dir = self.dir.path();
        let port = self.ports.clients;
        let write = |name: &str, text: &str| {
            let path = dir.join(name);
            fs::write(&path, text).expect("the configuration can be written");
            path
        };
        let program = Path::new(PROGRAM);
        let program = if program.exists() && env::var_os("RABBITMQ_FROM_PATH").is_none() {
            program
        } else {
            Path::new("rabbitmq-server")
        };
        // Erlang yields the CPU often. In the session of busy tests, it takes minutes to start.
        let mut command = Command::new("setsid");
        command
            .arg(program)
            // An Erlang shell reads the input. When the input ends, the shell and the server end
            // too.
            .env("RABBITMQ_ALLOW_INPUT", "1")
            // Many servers run at once, so they must not spin while they wait.
            .env(
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
            )
            .env("HOME", dir)
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", self.ports.epmd.to_string())
            .env("RABBITMQ_NODENAME", format!("test{port}@localhost"))
            .env("RABBITMQ_DIST_PORT", self.ports.nodes.to_string())
            .env("RABBITMQ_MNESIA_BASE", dir.join("data"))
            .env("RABBITMQ_LOG_BASE", dir.join("logs"))
            .env("RABBITMQ_LOGS", "-")
            .env("RABBITMQ_PID_FILE", dir.join("pid"))
            .env("RABBITMQ_CONF_ENV_FILE", write("environment", ""))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", write("plugins", "[]."))
            .env(
                "RABBITMQ_CONFIG_FILE",
                write(
                    "rabbitmq.conf",
                    &format!("listeners.tcp.1 = 127.0.0.1:{port}\n{}", self.config),
                ),
            );
        command
    }

    /// Starts the process. Returns false if a port is in use.
    fn run(&mut self) -> bool {
        let path = self.dir.path().join("log");
        let log = File::create(&path).expect("the log can be written");
        let errors = log.try_clone().expect("the same file");
        let mut command = self.command();
        command.stdin(Stdio::piped()).stdout(log).stderr(errors);
        let mut child = spawn(&mut command, "rabbitmq-server");
        let mut ended = None;
        wait_until("RabbitMQ answers", || {
            ended = child.try_wait().expect("a child process");
            ended.is_some() || is_ready(self.ports.clients)
        });
        if let Some(status) = ended {
            let log = fs::read_to_string(&path).unwrap_or_default();
            assert!(
                ["eaddrinuse", "already in use", "dist_port_already_used"]
                    .iter()
                    .any(|reason| log.contains(reason)),
                "rabbitmq-server ended with {status}:\n{log}"
            );
            return false;
        }
        self.child = Some(child);
        true
    }

    /// `amqp://guest:guest@127.0.0.1:<port>`. It stays the same after a restart.
    #[must_use]
    pub fn url(&self) -> String {
        format!("amqp://guest:guest@127.0.0.1:{}", self.ports.clients)
    }

    /// Kills the server.
    ///
    /// # Panics
    ///
    /// The server is not running.
    pub fn kill(&mut self) {
        kill(&mut self.child);
    }

    /// Stops the server as an administrator does.
    ///
    /// # Panics
    ///
    /// The server is not running.
    pub fn stop(&mut self) {
        let mut child = self.child.take().expect("the server is running");
        signal(&child, Signal::TERM);
        child.wait().expect("the server ends");
    }

    /// Starts a killed or stopped server again.
    ///
    /// # Panics
    ///
    /// The server is running or does not start.
    pub fn start_again(&mut self) {
        assert!(self.child.is_none(), "the server is running");
        wait_until("the ports of RabbitMQ are free again", || self.run());
    }

    /// Suspends a queue. It stores and confirms no message, like a queue that has lost most of its
    /// replicas.
    ///
    /// # Panics
    ///
    /// The server is not running.
    pub fn suspend(&self, queue: &str) {
        self.evaluate(&format!(
            r#"{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{queue}">>)), sys:suspend(amqqueue:get_pid(Q))."#
        ));
    }

    /// Lets the server believe that its memory is full, or that there is enough again.
    ///
    /// # Panics
    ///
    /// The server is not running.
    pub fn set_memory_alarm(&self, is_full: bool) {
        let alarm = "{resource_limit, memory, node()}";
        self.evaluate(&if is_full {
            format!("rabbit_alarm:set_alarm({{{alarm}, []}}).")
        } else {
            format!("rabbit_alarm:clear_alarm({alarm}).")
        });
    }

    /// Creates a user that can use queues but cannot create them. Returns the address for this
    /// user.
    ///
    /// # Panics
    ///
    /// The server is not running.
    #[must_use]
    pub fn url_of_a_user(&self) -> String {
        self.url_with_permissions("user", ["^$", ".*", ".*"])
    }

    /// Creates a user with these patterns for `configure`, `write` and `read`. Returns the address
    /// for this user.
    ///
    /// # Panics
    ///
    /// The server is not running.
    #[must_use]
    pub fn url_with_permissions(&self, user: &str, [configure, write, read]: [&str; 3]) -> String {
        self.evaluate(&format!(
            r#"rabbit_auth_backend_internal:add_user(<<"{user}">>, <<"{user}">>, <<"test">>)."#
        ));
        self.evaluate(&format!(
            r#"rabbit_auth_backend_internal:set_permissions(<<"{user}">>, <<"/">>, <<"{configure}">>, <<"{write}">>, <<"{read}">>, <<"test">>)."#
        ));
        self.url().replace("guest:guest", &format!("{user}:{user}"))
    }

    /// Evaluates an Erlang expression in the server, and waits for its end. The result is ignored.
    ///
    /// # Panics
    ///
    /// The server is not running.
    pub fn evaluate(&self, expression: &str) {
        let child = self.child.as_ref().expect("the server is running");
        let mut shell = child.stdin.as_ref().expect("the input is a pipe");
        let marker = tempfile::NamedTempFile::new_in(&self.dir).expect("a temporary file");
        let path = marker.path().display();
        // One write, because several tests share the shell.
        let input = format!("{expression}\nfile:delete(\"{path}\").\n");
        let written = shell.write_all(input.as_bytes());
        written.expect("the shell reads its input");
        wait_until("RabbitMQ has evaluated the expression", || {
            !marker.path().exists()
        });
    }
}

impl Drop for RabbitServer {
    fn drop(&mut self) {
        if self.child.is_some() {
            self.kill();
        }
        drop(self.epmd.stdin.take());
        self.epmd.wait().expect("a child process");
    }
}

/// Without it, the server would start an `epmd` that runs for ever.
/// The script also removes `dir`, because the shared server is never dropped.
fn start_epmd(port: u16, dir: &Path) -> Child {
    let script = format!("epmd -port {port} -address 127.0.0.1 & cat; kill $!; rm -rf \"$0\"");
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(dir).stdin(Stdio::piped());
    command.spawn().expect("a shell")
}

/// Whether the server accepts clients on this port.
fn is_ready(port: u16) -> bool {
    let greet = || {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"AMQP\x00\x00\x09\x01")?;
        let mut kind = [0; 1];
        stream.read_exact(&mut kind)?;
        Ok::<_, io::Error>(kind)
    };
    greet().is_ok_and(|kind| kind == [1])
}
