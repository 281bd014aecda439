//! Builds and runs the example programs.

use std::{
    collections::HashMap,
    fs::File,
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Output, Stdio},
    sync::LazyLock,
    time::Duration,
};

use reqwest::{Client, RequestBuilder, Response};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::AsyncBufReadExt as _;

use crate::server::signal;

/// The limit for everything that must happen some time.
const TIMEOUT: Duration = Duration::from_mins(1);

/// The path of each program. Cargo builds only what has changed.
static BINARIES: LazyLock<HashMap<String, String>> = LazyLock::new(|| {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    // Cargo sets these variables for this test. With them it would build `ring`, and all that
    // depends on it, again.
    let mut build = Command::new(cargo);
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_")
            || name.starts_with("CARGO_MANIFEST_")
            || name == "OUT_DIR"
        {
            build.env_remove(name);
        }
    }
    let built = build
        .args(["build", "--quiet", "--message-format", "json"])
        // The options of `cargo test --workspace --all-features`, so that no crate is built twice.
        .args(["--profile", "test", "--workspace", "--all-features"])
        // This selects no target, but makes Cargo include the features of dev-dependencies.
        .arg("--examples")
        .args(["--bin", "hosted-checkout", "--bin", "first-workflow"])
        .args(["--bin", "hello", "--bin", "orders"])
        .args(["--bin", "transaction", "--bin", "redis-store"])
        .args(["--bin", "card-payment", "--bin", "production"])
        .args(["--bin", "stripe-shop", "--bin", "generic"])
        .args(["--bin", "browser", "--bin", "streaming"])
        .args(["--bin", "outbox"])
        .current_dir(workspace())
        .stderr(Stdio::inherit())
        .output()
        .expect("cargo starts");
    assert!(built.status.success(), "the examples do not build");
    let messages = String::from_utf8(built.stdout).expect("messages in UTF-8");
    let executables = messages.lines().filter_map(|line| {
        let message: Value = serde_json::from_str(line).expect("a message in JSON");
        let name = message["target"]["name"].as_str()?.to_owned();
        Some((name, message["executable"].as_str()?.to_owned()))
    });
    executables.collect()
});

/// The root folder of the workspace.
#[must_use]
pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The path of a program.
///
/// # Panics
///
/// The program cannot be built.
#[must_use]
pub fn binary(program: &str) -> &'static str {
    &BINARIES[program]
}

/// Runs a program to its end.
///
/// # Panics
///
/// The program cannot be built or started.
#[must_use]
pub fn run(program: &str, args: &[&str]) -> Output {
    Command::new(binary(program))
        .args(args)
        .output()
        .expect("the example starts")
}

/// Reads the URL of a server from the first line that it prints.
///
/// # Panics
///
/// The output is not a pipe, or its first line has no URL.
pub async fn address(process: &mut tokio::process::Child) -> String {
    let stdout = process.stdout.as_mut().expect("the output is a pipe");
    let mut lines = tokio::io::BufReader::new(stdout).lines();
    let line = lines.next_line().await.expect("text").expect("a line");
    let url = line.strip_prefix("Listening on ").expect("a URL");
    url.to_owned()
}

/// Sends a signal to a program.
///
/// # Panics
///
/// The program has ended.
pub fn send_signal(process: &tokio::process::Child, signal: Signal) {
    let id = process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(id.expect("the program is running"), signal).expect("a child takes signals");
}

/// The running program `orders`. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Orders {
    child: Child,
    stdout: BufReader<ChildStdout>,
    url: String,
    /// The client of all requests.
    pub client: Client,
}

impl Orders {
    /// Starts the program on a free port.
    ///
    /// # Panics
    ///
    /// The program cannot be built, or ends before it is listening.
    #[must_use]
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// Starts the program with more arguments.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with(args: &[&str]) -> Self {
        Self::launch(args, Stdio::inherit())
    }

    /// Starts the program with more arguments. Its log is written to a file.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start), or the file cannot be created.
    #[must_use]
    pub fn logging(args: &[&str], log: &Path) -> Self {
        Self::launch(
            args,
            File::create(log).expect("the log can be created").into(),
        )
    }

    fn launch(args: &[&str], stderr: Stdio) -> Self {
        let mut child = Command::new(&BINARIES["orders"])
            .args(["--listen", "127.0.0.1:0"])
            .args(args)
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .expect("the example starts");
        let mut stdout = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        let mut line = String::new();
        stdout.read_line(&mut line).expect("a line");
        let url = line
            .trim()
            .strip_prefix("Listening on ")
            .unwrap_or_else(|| panic!("the first line has no address: {line:?}"))
            .to_owned();
        let client = Client::builder()
            .no_proxy()
            .timeout(TIMEOUT)
            .build()
            .expect("a client");
        Self {
            child,
            stdout,
            url,
            client,
        }
    }

    /// `http://` and the address of the program.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts to build a POST request with an idempotency key.
    pub fn post(&self, path: &str, key: &str) -> RequestBuilder {
        self.client
            .post(format!("{}{path}", self.url))
            .header("Idempotency-Key", format!("\"{key}\""))
    }

    /// Sends a GET request. Returns the body.
    ///
    /// # Panics
    ///
    /// The status is not 200.
    pub async fn get(&self, path: &str) -> String {
        let request = self.client.get(format!("{}{path}", self.url));
        let response = request.send().await.expect("a response");
        assert_eq!(response.status(), 200, "GET {path}");
        response.text().await.expect("a body")
    }

    /// The elements of a JSON array at this path.
    ///
    /// # Panics
    ///
    /// The response is not a JSON array.
    pub async fn rows(&self, path: &str) -> Vec<Value> {
        serde_json::from_str(&self.get(path).await).expect("an array")
    }

    /// The [sum](sum_of_metrics) of a metric of this program.
    ///
    /// # Panics
    ///
    /// A value is not a number.
    pub async fn metric(&self, name: &str) -> u64 {
        sum_of_metrics(&self.get("/metrics").await, name)
    }

    /// Returns when this number of handlers is running.
    ///
    /// # Panics
    ///
    /// It does not happen within a minute.
    pub async fn until_in_flight(&self, running: u64) {
        let reached = async {
            while self.metric("idempotency_in_flight").await != running {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, reached)
            .await
            .unwrap_or_else(|_| panic!("never {running} running handlers"));
    }

    /// Sends a signal to the program.
    ///
    /// # Panics
    ///
    /// The program has ended.
    pub fn signal(&self, name: Signal) {
        signal(&self.child, name);
    }

    /// Waits until the program ends. Returns whether it succeeded, and what it has printed after
    /// its first line.
    ///
    /// # Panics
    ///
    /// The output is not UTF-8.
    pub fn ended(&mut self) -> (bool, String) {
        let mut printed = String::new();
        self.stdout
            .read_to_string(&mut printed)
            .expect("output in UTF-8");
        let status = self.child.wait().expect("an exit status");
        (status.success(), printed)
    }
}

impl Drop for Orders {
    fn drop(&mut self) {
        // This fails if the program has ended already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// The sum of all metrics that start with this name and these labels. 0 if there are none.
///
/// # Panics
///
/// A value is not a number.
#[must_use]
pub fn sum_of_metrics(metrics: &str, name: &str) -> u64 {
    let values = metrics.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let is_whole_name = rest.starts_with([' ', '{', ',', '}']);
        is_whole_name.then(|| rest.rsplit(' ').next())?
    });
    values
        .map(|value| value.parse::<u64>().expect("a number"))
        .sum()
}

/// Whether the response is a replay.
#[must_use]
pub fn is_replay(response: &Response) -> bool {
    response.headers().contains_key("x-idempotent-replay")
}
