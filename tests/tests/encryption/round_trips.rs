//! Encryption adds no round trip.

use std::sync::Arc;

use idempotent_tests::{
    postgres::{PostgresDatabase, proxied},
    proxy::Proxy,
    redis::RedisServer,
};

use super::{
    replica::Replica,
    stores::{self, AnyStore},
};

/// The round trips of a first request and of its replay. Loading a script, preparing a statement
/// and background tasks add round trips to some requests, so the cheapest request counts.
async fn round_trips(
    replica: &Replica,
    total: impl AsyncFn() -> usize,
    path: &str,
    body: &str,
) -> [usize; 2] {
    let mut fewest = [usize::MAX; 2];
    for number in 0..5 {
        for count in &mut fewest {
            let before = total().await;
            let reply = replica.send(path, &format!("{body}-{number}")).await;
            assert_eq!(reply.status, 201);
            replica.drain().await;
            *count = (total().await - before).min(*count);
        }
    }
    assert!(!fewest.contains(&0));
    fewest
}

#[tokio::test]
async fn a_key_adds_no_round_trip_to_redis() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.address().parse().unwrap());
    let store = stores::redis(&format!("redis://{}", proxy.address())).await;
    let control = Replica::new(&store, None);
    let encrypting = Replica::encrypting(&store);
    let total = async || proxy.round_trips();
    for path in ["/plain", "/order"] {
        let without_key = round_trips(&control, &total, path, "a").await;
        let with_key = round_trips(&encrypting, &total, path, "b").await;
        assert_eq!(with_key, without_key, "{path}");
    }
}

#[tokio::test]
async fn a_key_adds_no_round_trip_to_postgres() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let store: AnyStore = Arc::new(stores::postgres(pool.clone()).await);
    let control = Replica::new(&store, None).with_pool(database.pool(1));
    let encrypting = Replica::encrypting(&store).with_pool(database.pool(1));
    let total = async || {
        // A rollback can follow the response. It has ended when the only connection is free.
        drop(pool.acquire().await.unwrap());
        proxy.round_trips()
    };
    for path in ["/plain", "/order", "/postgres", "/own"] {
        let without_key = round_trips(&control, &total, path, "a").await;
        let with_key = round_trips(&encrypting, &total, path, "b").await;
        assert_eq!(with_key, without_key, "{path}");
    }
}
