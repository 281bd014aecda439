//! A shop: a service writes orders, and a consumer writes an invoice for each. Meanwhile the
//! service, the consumer, RabbitMQ and PostgreSQL are killed, and responses are lost.
//!
//! `SHOP_ORDERS=10000` places more orders.

mod billing;
mod orders;
mod faults;

use std::{env, sync::Arc, time::Duration};

use idempotent_runtime::client::{ResponseExt as _, Retry};
use idempotent_tests::{
    postgres::PostgresServer, proxy::Proxy, rabbitmq::RabbitServer, wait::eventually,
};
use reqwest::StatusCode;
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};

use self::faults::Faults;

const ORDERS: u64 = 1000;
const CLIENTS: usize = 16;
/// Each client waits this long before an order, so that the test lasts long enough for all faults.
const PAUSE: Duration = Duration::from_millis(300);
/// The limit for all attempts of a request.
const DEADLINE: Duration = Duration::from_mins(3);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Arguments {
    /// The port of the service. It stays the same after a restart.
    port: u16,
    database: String,
    broker: String,
}

const TABLES: &str = "
    CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text NOT NULL);
    CREATE TABLE invoices (order_id bigint NOT NULL)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_order_has_one_invoice_when_all_parts_are_killed() {
    let orders = env::var("SHOP_ORDERS").map_or(ORDERS, |orders| orders.parse().unwrap());
    let (postgres, rabbit) = (PostgresServer::start(), RabbitServer::start());
    let pool = postgres.pool(2);
    orders::migrate(&pool).await;
    sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();
    // This proxy only reserves a port. No other program can take the port while the service is
    // down.
    let reserved = Proxy::to(([127, 0, 0, 1], 1).into());
    let port = reserved.address().port();
    reserved.cut();
    let arguments = Arguments {
        port,
        database: postgres.url(),
        broker: rabbit.url(),
    };
    let network = Arc::new(Proxy::to(([127, 0, 0, 1], port).into()));
    let url = format!("http://{}/orders", network.address());
    let faults = Faults::start(arguments, postgres, rabbit, network).await;

    let attempts = place_orders(&url, orders).await;
    let (kills, _parts) = faults.end().await;
    assert!(
        kills.processes > 1 && kills.rabbit > 0 && kills.postgres > 0,
        "{kills:?}"
    );
    assert!(attempts > orders, "no client has sent a request again");

    eventually("all orders have invoices", async || {
        count(&pool, "SELECT count(*) FROM invoices").await >= orders
    })
    .await;
    eventually("all events are published", async || {
        count(&pool, "SELECT count(*) FROM outbox_messages").await == 0
    })
    .await;
    // A second invoice would be written in this time.
    sleep(Duration::from_secs(2)).await;
    for query in [
        "SELECT count(*) FROM orders",
        "SELECT count(DISTINCT item) FROM orders",
        "SELECT count(*) FROM invoices",
        "SELECT count(DISTINCT order_id) FROM invoices JOIN orders ON order_id = id",
    ] {
        assert_eq!(count(&pool, query).await, orders, "{query}");
    }
}

/// Places all orders, and returns the number of attempts.
async fn place_orders(url: &str, orders: u64) -> u64 {
    let retry = Retry::new()
        .timeout(Duration::from_secs(10))
        .deadline(DEADLINE)
        .backoff(Duration::from_millis(50), Duration::from_secs(1));
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let client = ClientBuilder::new(http).with(retry).build();
    let clients = Arc::new(Semaphore::new(CLIENTS));
    let mut requests = JoinSet::new();
    for number in 0..orders {
        let (client, clients, url) = (client.clone(), Arc::clone(&clients), url.to_owned());
        requests.spawn(async move {
            let _permit = clients.acquire().await;
            sleep(PAUSE).await;
            place_order(&client, &url, number).await
        });
    }
    requests.join_all().await.into_iter().map(u64::from).sum()
}

async fn place_order(client: &ClientWithMiddleware, url: &str, number: u64) -> u32 {
    let order = client.post(url).body(format!("{number} pounds of tea"));
    let response = order.send().await.unwrap();
    assert_eq!(response.status(), StatusCode::CREATED, "order {number}");
    response.attempts()
}

async fn count(pool: &PgPool, query: &'static str) -> u64 {
    let count: i64 = sqlx::query_scalar(query).fetch_one(pool).await.unwrap();
    count.try_into().unwrap()
}
