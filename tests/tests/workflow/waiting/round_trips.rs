//! How many round trips `start`, `wake` and a check need.

use idempotent_runtime::PostgresStore;
use idempotent_tests::{
    postgres::{PostgresDatabase, proxied},
    proxy::Proxy,
    redis::{RedisServer, assuming_durable},
    shop::{
        Shop,
        pending::{EXPIRY, ship_if_paid, wait_and_ship},
        waiting::{MINUTE, settle},
    },
};

/// Sends commands through a replica without a worker, and counts them at the proxy.
async fn assert_round_trips(shop: &Shop, proxy: &Proxy, expected_for_claim: usize) {
    let shop = shop.waiting().without_polling();
    let front = shop.with_script(wait_and_ship).front();
    // Loading a script, preparing a statement and the background tasks add round trips in some
    // rounds. So the cheapest round counts.
    let mut cheapest = [usize::MAX; 8];
    for order in ["a", "b", "c", "d", "e"] {
        let id = front.begin(order).await;
        let mut counts = vec![proxy.round_trips()];
        for _ in 0..2 {
            front.start(order).await;
            counts.push(proxy.round_trips());
        }
        assert_eq!(front.pay(order).await, "202 unfinished");
        counts.push(proxy.round_trips());
        for id in [&id, &id, "unknown", ""] {
            front.wake(id).await;
            counts.push(proxy.round_trips());
        }
        assert_eq!(front.pay(order).await, "202 unfinished");
        counts.push(proxy.round_trips());
        for (cheapest, pair) in cheapest.iter_mut().zip(counts.windows(2)) {
            *cheapest = (pair[1] - pair[0]).min(*cheapest);
        }
    }
    let [start, taken, retry, wake, woken, unknown, malformed, check] = cheapest;
    assert_eq!((start, taken), (1, 1));
    assert_eq!((retry, check), (expected_for_claim, expected_for_claim + 3));
    assert_eq!((wake, woken, unknown, malformed), (2, 1, 1, 0));
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn on_redis_start_needs_one_round_trip_wake_two_and_a_check_five() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.address().parse().unwrap());
    let url = format!("redis://{}", proxy.address());
    let store = assuming_durable().connect(&url, "tests").await.unwrap();
    // A claim that finds a journal is repeated as a script, which also reads the time.
    assert_round_trips(&Shop::on(store), &proxy, 2).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn on_postgres_start_needs_one_round_trip_wake_two_and_a_check_four() {
    let database = PostgresDatabase::new().await;
    PostgresStore::migrate(&database.pool(1)).await.unwrap();
    let (proxy, pool) = proxied(database.url(), 1);
    let store = PostgresStore::new(pool, "tests").await.unwrap();
    assert_round_trips(&Shop::on(store), &proxy, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_check_of_the_worker_needs_four_commands_whatever_steps_came_before() {
    let shop = Shop::paused().without_polling();
    let front = shop.front();
    let id = front.begin("a").await;
    let worker = shop.worker();
    settle().await;
    front.wake(&id).await;

    let before = worker.commands();
    worker.wake(&id).await;
    let wake = worker.commands() - before;
    settle().await;
    worker.runtime.drain(MINUTE).await.unwrap();
    assert_eq!(shop.checks(), 2);
    assert_eq!((wake, worker.commands() - before - wake), (1, 4));
}

#[tokio::test(start_paused = true)]
async fn wait_for_payment_needs_no_more_commands_or_reads_than_wait() {
    let with_wait = Shop::paused();
    let with_payment =
        Shop::paused().with_script(async |attempt| ship_if_paid(attempt, EXPIRY).await);
    let mut commands = Vec::new();
    for shop in [with_wait, with_payment] {
        let front = shop.front();
        let id = front.begin("a").await;
        shop.provider.customer("pay", "a").await;
        front.wake(&id).await;
        assert_eq!(front.pay("a").await, "201");
        assert_eq!(shop.checks(), 2);
        commands.push(front.commands());
    }
    assert_eq!(commands[0], commands[1]);
}
