//! Starts this test binary again, to run one of its ignored tests in a process of its own.

use std::{
    env,
    io::{Write as _, stdout},
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    process::{self, ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

/// The environment variable with the arguments of the process.
const ARGUMENTS: &str = "IDEMPOTENT_TESTS_ARGUMENTS";
/// The process prints this before its address.
const LISTENING: &str = "Listening on ";
/// The limit for everything that must happen some time.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Runs an ignored test to its end, without other tests in its process. Returns what it has
/// printed.
///
/// # Panics
///
/// The test fails.
#[must_use]
pub fn run_alone(test: &str, variables: &[(&str, &str)]) -> String {
    let output = process::Command::new(env::current_exe().expect("the path of this binary"))
        .args(["--ignored", "--exact", test, "--nocapture"])
        .envs(variables.iter().copied())
        .output()
        .expect("this binary starts again");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    let has_passed = output.status.success() && printed.contains("1 passed");
    assert!(has_passed, "{test} failed:\n{printed}\n{errors}");
    printed
}

/// An ignored test that works as a service until it is killed. The process ends with this value.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// Kept open, because the process may print more.
    _stdout: BufReader<ChildStdout>,
    url: String,
}

impl Process {
    /// Starts the test with this name, and returns when it [is listening](is_listening).
    ///
    /// # Panics
    ///
    /// The process ends or does not listen within a minute.
    pub async fn start(test: &str, arguments: &impl Serialize) -> Self {
        Self::start_with(test, arguments, &[]).await
    }

    /// Like [`start`](Self::start), with these environment variables.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    pub async fn start_with(
        test: &str,
        arguments: &impl Serialize,
        variables: &[(&str, &str)],
    ) -> Self {
        let arguments = serde_json::to_string(arguments).expect("arguments in JSON");
        let mut child = Command::new(env::current_exe().expect("the path of this binary"))
            .args(["--ignored", "--exact", test])
            .env(ARGUMENTS, arguments)
            .envs(variables.iter().copied())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("this binary starts again");
        let mut stdout = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        let mut printed = String::new();
        let url = async {
            loop {
                let start = printed.len();
                let read = stdout.read_line(&mut printed).await.expect("text");
                assert!(
                    read > 0,
                    "the process has ended before it was listening:\n{printed}"
                );
                let line = printed.get(start..).unwrap_or_default();
                if let Some((_, address)) = line.split_once(LISTENING) {
                    break format!("http://{}", address.trim());
                }
            }
        };
        let url = timeout(TIMEOUT, url)
            .await
            .expect("the process is listening in time");
        Self {
            child,
            _stdout: stdout,
            url,
        }
    }

    /// `http://` and the address of the service.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Kills the process, and returns when it has ended.
    ///
    /// # Panics
    ///
    /// The process cannot be killed.
    pub async fn kill(mut self) {
        self.child
            .kill()
            .await
            .expect("a child process can be killed");
    }

    /// Sends `SIGTERM`, and returns when the process has ended.
    ///
    /// # Panics
    ///
    /// The process fails, or does not end within a minute.
    pub async fn terminate(self) {
        self.signal(Signal::TERM);
        self.wait_for_exit().await;
    }

    /// Sends a signal.
    ///
    /// # Panics
    ///
    /// The process has ended.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("a child process takes signals");
    }

    /// Returns when the process has ended by itself.
    ///
    /// # Panics
    ///
    /// The process fails, or does not end within a minute.
    pub async fn wait_for_exit(self) {
        let status = self.wait().await;
        assert!(status.success(), "the process has failed: {status}");
    }

    /// Suspends the process, and returns when all its threads have stopped. Its connections stay
    /// open.
    ///
    /// # Panics
    ///
    /// The process has ended.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        waitpid(Some(self.pid()), WaitOptions::UNTRACED).expect("a child process");
    }

    /// Resumes a frozen process.
    ///
    /// # Panics
    ///
    /// The process has ended.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    fn pid(&self) -> Pid {
        let id = self.child.id().and_then(|id| id.try_into().ok());
        id.and_then(Pid::from_raw).expect("the process is running")
    }

    /// Whether the process has ended.
    ///
    /// # Panics
    ///
    /// The system does not know the process.
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("a child process").is_some()
    }

    /// Returns when the process has killed itself.
    ///
    /// # Panics
    ///
    /// The process ends in another way, or does not end within a minute.
    pub async fn wait_for_kill(self) {
        let status = self.wait().await;
        assert_eq!(
            status.signal(),
            Some(9),
            "the process was not killed: {status}"
        );
    }

    async fn wait(mut self) -> ExitStatus {
        let status = timeout(TIMEOUT, self.child.wait()).await;
        status
            .expect("the process ends in time")
            .expect("a child process")
    }
}

/// The arguments that [`Process::start`] has passed to this process.
///
/// # Panics
///
/// This process was started in another way.
#[must_use]
pub fn arguments<T: DeserializeOwned>() -> T {
    let arguments = env::var(ARGUMENTS).expect("another test starts this one");
    serde_json::from_str(&arguments).expect("arguments in JSON")
}

/// Tells [`Process::start`] that this process is listening.
///
/// # Panics
///
/// The output is closed.
pub fn is_listening(address: SocketAddr) {
    // The test harness captures the output of `println!`.
    writeln!(stdout(), "\n{LISTENING}{address}").expect("the output is open");
}
