//! What all servers that tests start have in common.

use std::{
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    ops::Range,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, setrlimit};

/// A server may take this long to start when the machine is busy.
const TIMEOUT: Duration = Duration::from_mins(5);

/// The kernel gives no port of this range to an outgoing connection. Linux begins at 32768.
const PORTS: Range<u16> = 10_000..32_000;

/// Reserves a TCP port until this process ends, so a server finds it free also after a restart.
///
/// # Panics
///
/// All ports are in use.
#[must_use]
pub fn free_port() -> u16 {
    /// The UDP port with the same number is the lock between the processes that run tests.
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    raise_file_limit();
    for port in PORTS {
        if let Ok(lock) = UdpSocket::bind(("127.0.0.1", port))
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            RESERVED.lock().push(lock);
            return port;
        }
    }
    panic!("no port in {PORTS:?} is free");
}

/// By default, macOS allows 256 open files. That is too few if many tests run at the same time.
pub(crate) fn raise_file_limit() {
    /// `OPEN_MAX` of macOS, which may reject a higher limit.
    const WANTED: u64 = 10_240;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < WANTED) {
        limit.current = Some(limit.maximum.map_or(WANTED, |maximum| maximum.min(WANTED)));
        setrlimit(Resource::Nofile, limit).expect("a process may raise its soft limit");
    }
}

/// Call this before starting a program that Cargo does not build. A test that lacks its `ignore`
/// then fails everywhere, not only on machines without the program.
///
/// # Panics
///
/// The feature `servers` is off.
pub fn require_servers(program: &str) {
    let is_enabled = cfg!(feature = "servers");
    assert!(
        is_enabled,
        "this test needs {program}: run it with `--features servers`, and mark it with \
         `#[cfg_attr(not(feature = \"servers\"), ignore = \"needs a server\")]`"
    );
}

/// Starts a program, which a package of Debian and Ubuntu installs.
pub(crate) fn spawn(command: &mut Command, package: &str) -> Child {
    require_servers(package);
    command.spawn().unwrap_or_else(|error| {
        assert!(
            error.kind() == ErrorKind::NotFound,
            "{package} does not start: {error}"
        );
        panic!("install {package}, on Debian with `apt-get install {package}`")
    })
}

pub(crate) fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).expect("a child process takes signals");
}

/// Kills the process, and returns when it has ended.
pub(crate) fn kill(child: &mut Option<Child>) {
    let mut child = child.take().expect("the server is running");
    child.kill().expect("a child process can be killed");
    child.wait().expect("a killed process ends");
}

/// Returns when the condition is true. It blocks the thread, because other processes do not follow
/// a paused clock.
pub(crate) fn wait_until(what: &str, mut is_true: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed() < TIMEOUT, "{what}: not within {TIMEOUT:?}");
        thread::sleep(Duration::from_millis(20));
    }
}
