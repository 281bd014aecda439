//! A server that has reached `maxmemory` and removes nothing.

use idempotent_runtime::store::{
    StoreErrorKind, Token,
    unstable::claim_rules::{ClaimOutcome, RenewOutcome},
};
use idempotent_tests::{
    redis::RedisServer,
    store::{claim, key, record},
};

use super::client::{Client, keys, store};

#[tokio::test]
async fn a_full_server_replays_records_and_rejects_new_claims() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let client = |n| Client {
        store: &store,
        key: key(n),
    };
    let (held, finished) = (Token::unique(), Token::unique());
    client(1).claim(claim(held)).await.unwrap();
    client(2).complete(finished, record(100)).await.unwrap();
    for limit in [("maxmemory-policy", "noeviction"), ("maxmemory", "1")] {
        server.cli(&["CONFIG", "SET", limit.0, limit.1]);
    }
    let token = Token::unique();

    let found = client(2).claim(claim(token)).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record(100)));
    let found = client(1).claim(claim(token)).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
    let error = client(3).claim(claim(token)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full);
    assert!(error.to_string().contains("maxmemory"), "{error}");

    let renewed = client(1).renew(claim(held)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Renewed);
    for bytes in [100, 5_000] {
        let error = client(1).complete(held, record(bytes)).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Full);
    }
    let found = client(1).claim(claim(token)).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
    let released = client(1).release(held).await.unwrap();
    assert_eq!(released, None);
    assert_eq!(keys(&server).len(), 1);

    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    let found = client(3).claim(claim(token)).await.unwrap();
    assert_eq!(found, ClaimOutcome::Claimed);
}
