//! Replicas of the first release, which has other scripts, use the same keys.

use std::time::Duration;

use idempotent_runtime::{
    RedisStore,
    store::{
        Token,
        claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
    },
};
use idempotent_tests::{
    redis::RedisServer,
    store::{claim, key, record},
};

use super::client::{Client, store, stored};

const LEASE: &str = "30000";
const HOUR: &str = "3600000";

/// A replica of the first release.
struct Earlier<'a> {
    server: &'a RedisServer,
    key: String,
    token: String,
}

impl Earlier<'_> {
    fn value(&self, kind: &str) -> String {
        format!(
            "IDP1{kind} {} 01:{} 000000000000\n",
            self.token,
            "07".repeat(32)
        )
    }

    /// Returns what is stored, or nothing if it has claimed the key.
    fn claim(&self) -> String {
        let claim = self.value("P");
        self.server
            .cli(&["SET", &self.key, &claim, "NX", "GET", "PX", LEASE])
    }

    fn run(&self, script: &str, arguments: &[&str]) -> String {
        let call = ["EVAL", script, "1", &self.key];
        self.server.cli(&[&call, arguments].concat())
    }

    fn lease_left(&self, claim: &str) -> u64 {
        let left = self.run(include_str!("look.lua"), &[claim]);
        left.parse().unwrap()
    }

    fn renew(&self) -> String {
        self.run(include_str!("renew.lua"), &[&self.value("P"), LEASE])
    }

    fn complete(&self) -> String {
        let response = r#"{"status":201,"headers":[],"body":3}"#;
        let record = format!("{}{response}\nxxx", self.value("C"));
        self.run(include_str!("complete.lua"), &[&self.token, HOUR, &record])
    }

    fn release(&self) -> String {
        self.run(include_str!("release.lua"), &[&self.token])
    }
}

fn pair<'a>(
    server: &'a RedisServer,
    store: &'a RedisStore,
    n: u8,
) -> (Earlier<'a>, Client<'a>, Token) {
    let key = key(u64::from(n));
    let earlier = Earlier {
        server,
        key: stored(&key),
        token: format!("{n:02x}").repeat(16),
    };
    (earlier, Client { store, key }, Token::unique())
}

#[tokio::test]
async fn a_claim_of_the_earlier_release_is_respected() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let (earlier, client, token) = pair(&server, &store, 1);
    assert_eq!(earlier.claim(), "");
    let found = client.claim(claim(token)).await.unwrap();
    let ClaimOutcome::InProgress { lease_left, .. } = found else {
        panic!("{found:?}");
    };
    assert!(lease_left.unwrap() > Duration::from_secs(20));
    let renewed = client.renew(claim(token)).await;
    assert_eq!(renewed.unwrap(), RenewOutcome::Lost);
    let released = client.release(token).await;
    assert_eq!(released.unwrap(), None);
    assert_eq!(earlier.renew(), "1");
    assert_eq!(earlier.complete(), "1");
    let found = client.claim(claim(token)).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record(3)));
    let (earlier, client, token) = pair(&server, &store, 2);
    assert_eq!(earlier.claim(), "");
    assert_eq!(earlier.release(), "1");
    let found = client.claim(claim(token)).await.unwrap();
    assert_eq!(found, ClaimOutcome::Claimed);
}

#[tokio::test]
async fn a_claim_of_this_release_is_respected_by_the_earlier_one() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let (earlier, client, token) = pair(&server, &store, 3);
    client.claim(claim(token)).await.unwrap();
    let found = earlier.claim();
    assert!(found.starts_with("IDP1P"), "{found}");
    assert!(earlier.lease_left(&found) > 20_000);
    assert_eq!(
        (earlier.renew(), earlier.release()),
        ("0".into(), "0".into())
    );
    let renewed = client.renew(claim(token)).await;
    assert_eq!(renewed.unwrap(), RenewOutcome::Renewed);
    let completed = client.complete(token, record(3)).await;
    assert_eq!(completed.unwrap(), CompleteOutcome::Stored);
    assert!(earlier.claim().starts_with("IDP1C"));
    assert!(
        earlier.complete().starts_with("IDP1C"),
        "the first success wins"
    );
}

/// Two requests with one key have run, because a lease was lost.
#[tokio::test]
async fn the_first_success_wins_whatever_its_release_is() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let (earlier, client, token) = pair(&server, &store, 4);
    client.claim(claim(token)).await.unwrap();
    assert_eq!(earlier.complete(), "2");
    let completed = client.complete(token, record(9)).await;
    let first = CompleteOutcome::Completed(record(3));
    assert_eq!(completed.unwrap(), first);
    let (earlier, client, token) = pair(&server, &store, 5);
    assert_eq!(earlier.claim(), "");
    let completed = client.complete(token, record(9)).await;
    assert_eq!(completed.unwrap(), CompleteOutcome::ReplacedOther);
    assert!(earlier.release().starts_with("IDP1C"));
}
