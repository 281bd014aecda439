//! Redis with Sentinel.

use super::RedisServer;
use crate::server::wait_until;

/// A master with one replica and three sentinels. They end with this value.
#[derive(Debug)]
pub struct RedisSentinel {
    servers: Vec<RedisServer>,
    sentinels: Vec<RedisServer>,
}

/// The name of the master.
const MASTER: &str = "orders";

impl RedisSentinel {
    /// Starts servers that are ready for a failover.
    ///
    /// # Panics
    ///
    /// Redis is not installed or does not start.
    #[must_use]
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// Starts servers with more lines in the configuration files of master and replica.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    #[must_use]
    pub fn with(config: &[&str]) -> Self {
        let quick = ["repl-diskless-sync-delay 0"];
        let config = [&quick[..], config].concat();
        let master = RedisServer::with(&config);
        let follows = format!("replicaof 127.0.0.1 {}", master.port());
        let replica = RedisServer::with(&[&[&*follows][..], &config].concat());
        wait_until("the replica follows", || {
            let info = replica.cli(&["INFO", "replication"]);
            info.contains("master_link_status:up")
        });
        let monitor = format!("sentinel monitor {MASTER} 127.0.0.1 {} 2", master.port());
        let failover = format!("sentinel failover-timeout {MASTER} 3000");
        let sentinels: Vec<_> = (0..3)
            .map(|_| RedisServer::sentinel(&[&monitor, &failover]))
            .collect();
        wait_until("the sentinels know each other and the replica", || {
            sentinels.iter().all(|sentinel| {
                let known = sentinel.cli(&["SENTINEL", "MASTER", MASTER]);
                field(&known, "num-slaves") == Some("1")
                    && field(&known, "num-other-sentinels") == Some("2")
            })
        });
        Self {
            servers: vec![master, replica],
            sentinels,
        }
    }

    /// The name of the master.
    #[must_use]
    pub fn name(&self) -> &'static str {
        MASTER
    }

    /// The addresses of the sentinels.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.sentinels.iter().map(RedisServer::url).collect()
    }

    /// The sentinels.
    #[must_use]
    pub fn sentinels(&self) -> &[RedisServer] {
        &self.sentinels
    }

    /// Both servers. Which of them is the master can change.
    #[must_use]
    pub fn servers(&self) -> &[RedisServer] {
        &self.servers
    }

    /// The current master.
    ///
    /// # Panics
    ///
    /// The sentinels do not agree on a master.
    #[must_use]
    pub fn master(&self) -> &RedisServer {
        let mut agreed = None;
        wait_until("the sentinels agree on a master", || {
            let mut ports = self
                .sentinels
                .iter()
                .map(|sentinel| sentinel.cli(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER]));
            agreed = ports.next();
            ports.all(|port| Some(port) == agreed)
        });
        let port = agreed.unwrap_or_default();
        let port = port.lines().last().expect("a port");
        let mut servers = self.servers.iter();
        servers
            .find(|server| server.port().to_string() == port)
            .expect("a server of this test")
    }

    /// Makes the replica the master, and the master its replica.
    ///
    /// # Panics
    ///
    /// The failover does not succeed.
    pub fn fail_over(&self) {
        let old = self.master().port();
        wait_until("a failover begins", || {
            self.sentinels[0].cli(&["SENTINEL", "FAILOVER", MASTER]) == "OK"
        });
        self.wait_for_another_master(old);
        wait_until("the old master follows", || {
            let mut servers = self.servers.iter();
            let old = servers.find(|server| server.port() == old);
            // The old master closes its connections when it becomes a replica.
            let info = old.and_then(|old| old.try_cli(&["INFO", "replication"]).ok());
            info.is_some_and(|info| info.contains("role:slave"))
        });
    }

    /// Kills the master, and waits until the replica is the master. Returns the killed server.
    ///
    /// # Panics
    ///
    /// The sentinels choose no other master.
    pub fn kill_master(&mut self) -> &mut RedisServer {
        self.notice_failures_soon();
        let old = self.master().port();
        let mut servers = self.servers.iter();
        let at = servers.position(|server| server.port() == old);
        let at = at.expect("a server of this test");
        self.servers[at].kill();
        self.wait_for_another_master(old);
        &mut self.servers[at]
    }

    /// Lets the sentinels replace a master after half a second without a reply, instead of 30 s.
    /// From then on, a busy machine can cause a failover.
    ///
    /// # Panics
    ///
    /// A sentinel does not answer.
    pub fn notice_failures_soon(&self) {
        for sentinel in &self.sentinels {
            let set = ["SENTINEL", "SET", MASTER, "down-after-milliseconds", "500"];
            assert_eq!(sentinel.cli(&set), "OK");
        }
    }

    fn wait_for_another_master(&self, old: u16) {
        wait_until("another master is chosen", || {
            let master = self.master();
            let promoted = || master.cli(&["INFO", "replication"]).contains("role:master");
            master.port() != old && promoted()
        });
    }
}

/// A field of a reply that `redis-cli` prints as lines of names and values.
fn field<'a>(reply: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = reply.lines();
    lines.find(|&line| line == name)?;
    lines.next()
}
