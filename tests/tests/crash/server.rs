//! The database server fails while the service is running.

use std::time::Duration;

use idempotent_tests::{
    postgres::{PostgresDatabase, PostgresServer},
    proxy::{Proxy, Then},
};
use tokio::{join, task::block_in_place};

use crate::{
    database::{ServiceDatabase, Storage},
    points::Mode,
    retry::Service,
    service::Arguments,
};

/// Each handler waits this long after its writes. The server fails during this time.
const PAUSE: Duration = Duration::from_millis(500);

/// Sends an order, lets the server fail while the handler waits, and sends the order again.
async fn check(database: &ServiceDatabase, mode: Mode, fault: impl Future<Output = ()>) {
    let arguments = Arguments {
        pause: PAUSE,
        ..database.arguments(mode)
    };
    let service = Service::start(&arguments).await;
    let fault = async {
        database.until_order_written().await;
        fault.await;
    };
    let (first, ()) = join!(service.order("k", &database.name), fault);
    let first = first.unwrap();
    let again = service.retry("k", &database.name).await;
    match mode {
        // The transaction is rolled back, so the retry runs the handler again.
        Mode::Transactional => {
            assert_eq!(first.status, 503, "{first:?}");
            assert!(!again.is_replay);
        }
        // The handler has committed its order. The response is stored when the server answers
        // again.
        Mode::Leased => {
            assert_eq!(first.status, 201, "{first:?}");
            assert!(again.is_replay);
        }
    }
    assert_eq!(database.answers().await, [again.body]);
    database.until_idle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_exists_once_when_the_server_closes_its_connections() {
    let shared = PostgresDatabase::new().await;
    let storage = Storage::postgres(shared.url(), shared.pool(10)).await;
    for mode in [Mode::Transactional, Mode::Leased] {
        let database = storage.database(&format!("{mode:?}")).await;
        check(&database, mode, database.disconnect()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_exists_once_when_the_server_is_killed() {
    let mut server = PostgresServer::start();
    let storage = Storage::postgres(&server.url(), server.pool(10)).await;
    for mode in [Mode::Transactional, Mode::Leased] {
        let database = storage.database(&format!("{mode:?}")).await;
        let restart = async { block_in_place(|| server.restart()) };
        check(&database, mode, restart).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_exists_once_when_the_reply_to_its_commit_is_lost() {
    let server = PostgresServer::start();
    let storage = Storage::postgres(&server.url(), server.pool(10)).await;
    let database = storage.database("lost").await;
    let address = format!("127.0.0.1:{}", server.port());
    let proxy = Proxy::to(address.parse().unwrap());
    let mut arguments = database.arguments(Mode::Transactional);
    arguments.database = arguments
        .database
        .replace(&address, &proxy.address().to_string());
    let service = Service::start(&arguments).await;
    // `transaction::dead_connections` has the case of a connection that stays open.
    proxy.lose_reply_to(b"COMMIT", Then::Close);
    let first = service.order("k", &database.name).await.unwrap();
    assert_eq!(first.status, 503, "{first:?}");
    let again = service.retry("k", &database.name).await;
    assert!(again.is_replay);
    assert_eq!(database.answers().await, [again.body]);
}
