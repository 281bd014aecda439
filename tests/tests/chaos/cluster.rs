//! A Redis server, and replicas of the fixture `orders`. Each replica reaches Redis through its own
//! proxy.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use idempotent_tests::{
    example::{Orders, sum_of_metrics},
    proxy::Proxy,
    redis::RedisServer,
    wait::eventually,
};
use parking_lot::Mutex;
use reqwest::Client;
use rustix::process::Signal;
use serde_json::Value;

use crate::history::{History, Row};

pub(crate) const REPLICAS: usize = 3;

/// The setting `on_store_failure` of the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Open,
    Closed,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Open => "open",
            Self::Closed => "closed",
        })
    }
}

#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) proxy: Proxy,
    arguments: Vec<String>,
    log: PathBuf,
    /// `None` after a kill.
    process: Mutex<Option<Orders>>,
}

impl Replica {
    /// Starts a replica. All replicas write their orders to the same file in this directory.
    fn start(redis: &RedisServer, dir: &Path, name: &str, arguments: &[&str]) -> Self {
        let proxy = Proxy::to(redis.address().parse().unwrap());
        let store = format!("redis://{}", proxy.address());
        let rows = dir.join("rows").display().to_string();
        let own = ["--store", &store, "--rows", &rows];
        let arguments = own
            .iter()
            .chain(arguments)
            .map(|&argument| argument.to_owned());
        let log = dir.join(format!("{name}.log"));
        let replica = Self {
            proxy,
            arguments: arguments.collect(),
            log,
            process: Mutex::new(None),
        };
        replica.restart();
        replica
    }

    fn restart(&self) {
        let arguments: Vec<_> = self.arguments.iter().map(String::as_str).collect();
        *self.process.lock() = Some(Orders::logging(&arguments, &self.log));
    }

    /// `None` after a kill.
    pub(crate) fn url(&self) -> Option<String> {
        self.process
            .lock()
            .as_ref()
            .map(|process| process.url().to_owned())
    }

    pub(crate) fn freeze(&self) {
        self.process.lock().as_ref().unwrap().signal(Signal::STOP);
    }

    pub(crate) fn thaw(&self) {
        self.process.lock().as_ref().unwrap().signal(Signal::CONT);
    }
}

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) redis: Mutex<RedisServer>,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) mode: Mode,
    pub(crate) history: History,
    pub(crate) http: Client,
}

impl Cluster {
    pub(crate) fn start(mode: Mode, arguments: &[&str], dir: &Path) -> Self {
        let redis = RedisServer::start();
        let mode_name = mode.to_string();
        let own = ["--wait", "500ms", "--on-store-failure", &mode_name];
        let arguments = [arguments, &own].concat();
        let start = |number| Replica::start(&redis, dir, &format!("replica-{number}"), &arguments);
        let cluster = Self {
            replicas: (0..REPLICAS).map(start).collect(),
            redis: Mutex::new(redis),
            mode,
            history: History::default(),
            http: Client::builder().no_proxy().build().unwrap(),
        };
        for replica in 0..REPLICAS {
            cluster.record_start(replica);
        }
        cluster
    }

    fn record_start(&self, replica: usize) {
        let url = self.replicas[replica].url().unwrap();
        self.history
            .add_process(replica, url.trim_start_matches("http://"));
    }

    pub(crate) fn kill(&self, replica: usize) {
        *self.replicas[replica].process.lock() = None;
        self.history.add_kill(replica);
    }

    /// Starts a killed replica again, on another port.
    pub(crate) fn restart(&self, replica: usize) {
        self.replicas[replica].restart();
        self.record_start(replica);
    }

    async fn get(&self, url: &str, path: &str) -> String {
        let response = self.http.get(format!("{url}{path}")).send().await;
        response.unwrap().text().await.unwrap()
    }

    /// Returns when no handler is running, and the store has all responses.
    pub(crate) async fn until_idle(&self) {
        for replica in &self.replicas {
            let url = replica.url().unwrap();
            eventually("the replica is idle", async || {
                let health: Value = serde_json::from_str(&self.get(&url, "/health").await).unwrap();
                health["pending_writes"] == 0 && health["in_flight"] == 0
            })
            .await;
        }
    }

    /// The orders of all replicas.
    pub(crate) async fn rows(&self) -> Vec<Row> {
        let url = self.replicas[0].url().unwrap();
        serde_json::from_str(&self.get(&url, "/orders").await).unwrap()
    }

    /// How many keys in Redis never expire.
    pub(crate) fn keys_without_expiry(&self) -> usize {
        let script = "local n = 0 for _, key in ipairs(redis.call('KEYS', '*')) do if redis.call('PTTL', key) == -1 then n = n + 1 end end return n";
        self.redis
            .lock()
            .cli(&["EVAL", script, "0"])
            .parse()
            .unwrap()
    }

    /// The sum of a metric over all labels that start with this text.
    pub(crate) async fn metric(&self, replica: usize, name: &str) -> u64 {
        let url = self.replicas[replica].url().unwrap();
        sum_of_metrics(&self.get(&url, "/metrics").await, name)
    }
}
