//! The commands of a request to a Redis store, and what the server has stored.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::{
    RedisStore,
    store::{
        Claim, Record, StorageKey, Token,
        unstable::claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
    },
};
use idempotent_tests::{
    proxy::Proxy,
    redis::{RedisServer, assuming_durable},
    store::{Answer, Commands as _, HOUR},
};

/// The namespace of all tests here.
pub(crate) const NAMESPACE: &str = "tests";

pub(crate) async fn store(server: &RedisServer) -> RedisStore {
    store_at(&server.url()).await
}

pub(crate) async fn store_at(url: &str) -> RedisStore {
    let store = assuming_durable().connect(url, NAMESPACE).await;
    store.expect("a server that works, or no server")
}

/// A proxy in front of the server, and the address of the server through this proxy.
pub(crate) fn proxied(server: &RedisServer) -> (Proxy, String) {
    let proxy = Proxy::to(server.address().parse().expect("the address of a server"));
    let url = format!("redis://{}", proxy.address());
    (proxy, url)
}

/// The name of the key on the server.
pub(crate) fn stored(key: &StorageKey) -> String {
    let tag = key.as_bytes()[0] % 64;
    format!("{NAMESPACE}:{{{tag}}}:{key}")
}

/// Sends commands for one key.
pub(crate) struct Client<'a> {
    pub(crate) store: &'a RedisStore,
    pub(crate) key: StorageKey,
}

impl Client<'_> {
    pub(crate) async fn claim(&self, claim: Claim) -> Answer<ClaimOutcome> {
        self.store.claim(&self.key, claim).await
    }

    pub(crate) async fn renew(&self, claim: Claim) -> Answer<RenewOutcome> {
        self.store.renew(&self.key, claim).await
    }

    pub(crate) async fn complete(
        &self,
        token: Token,
        record: Arc<Record>,
    ) -> Answer<CompleteOutcome> {
        self.complete_for(token, record, HOUR).await
    }

    pub(crate) async fn complete_for(
        &self,
        token: Token,
        record: Arc<Record>,
        retention: Duration,
    ) -> Answer<CompleteOutcome> {
        self.store
            .complete(&self.key, token, record, retention)
            .await
    }

    pub(crate) async fn release(&self, token: Token) -> Answer<Option<Arc<Record>>> {
        self.store.release(&self.key, token).await
    }
}

/// The keys on the server, and how many milliseconds each will exist: -1 if it never expires.
pub(crate) fn keys(server: &RedisServer) -> Vec<(String, i64)> {
    let keys = server.cli(&["KEYS", "*"]);
    let keys = keys.lines().filter(|key| !key.is_empty());
    keys.map(|key| {
        let left = server.cli(&["PTTL", key]);
        (key.to_owned(), left.parse().expect("a number"))
    })
    .filter(|(_, left)| *left != -2)
    .collect()
}

/// A number from `INFO stats`.
pub(crate) fn statistic(server: &RedisServer, name: &str) -> usize {
    let stats = server.cli(&["INFO", "stats"]);
    let value = stats
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value
        .expect("a known name")
        .trim()
        .parse()
        .expect("a number")
}
