//! The outbox in a transaction of another database driver.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{Extension, Router, extract::State, routing::post};
use idempotent_runtime::{
    ErrorKind, idempotent,
    messages::{Failure, Message, Outbox, Outcome, PostgresOutbox, Publisher, Relay, SqliteOutbox},
    store::{SqlDatabase, SqlStore},
    testing::assert_idempotent,
};
use idempotent_tests::{
    http::{InMemory, keyed, until},
    postgres::PostgresDatabase,
    process::{Process, arguments, is_listening},
    sqlite::SqliteFile,
};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, NoTls, Transaction};

#[derive(Clone, Default)]
struct Broker(Arc<Mutex<Vec<Message>>>);

#[async_trait]
impl Publisher for Broker {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        self.0.lock().extend_from_slice(messages);
        Ok(vec![Ok(()); messages.len()])
    }
}

/// Runs a relay until it has published the `expected` messages, and one more batch.
async fn assert_publishes<DB: SqlDatabase>(outbox: &Outbox<DB>, expected: &[Message]) {
    let broker = Broker::default();
    let done = until(|| broker.0.lock().len() >= expected.len());
    Relay::new(outbox, broker.clone()).run(done).await;
    assert_eq!(*broker.0.lock(), expected);
}

fn message(id: &str) -> Message {
    Message::new(id, "order.placed", "{}")
}

fn ordered_messages() -> [Message; 3] {
    [
        Message::new("ü'3", "binary", vec![0, 255, b'\\']).header("tenant", "a \"quoted\" one"),
        Message::new("2", "empty", ""),
        message("1"),
    ]
    .map(|message| message.ordered_by("customer"))
}

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn open_outbox<DB: SqlDatabase>(url: &str) -> Outbox<DB> {
    let store = SqlStore::connect(url, "shop").await.unwrap();
    Outbox::migrate(store.pool()).await.unwrap();
    Outbox::new(store.pool().clone(), "shop").await.unwrap()
}

async fn open_shop(url: &str) -> (Client, PostgresOutbox) {
    let client = connect(url).await;
    let schema = "CREATE TABLE IF NOT EXISTS orders (id text)";
    client.batch_execute(schema).await.unwrap();
    (client, open_outbox(url).await)
}

/// Writes an order and its event, and leaves the transaction open.
async fn place<'a>(
    client: &'a mut Client,
    outbox: &PostgresOutbox,
    message: &Message,
) -> Transaction<'a> {
    let transaction = client.transaction().await.unwrap();
    let insert = "INSERT INTO orders VALUES ($1)";
    transaction.execute(insert, &[&message.id]).await.unwrap();
    let statement = outbox.statement(message).unwrap();
    let stored = transaction.execute_raw(statement.sql(), [statement.value()]);
    stored.await.unwrap();
    transaction
}

async fn orders(client: &Client) -> Vec<String> {
    let rows = client.query("SELECT id FROM orders", &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn tokio_postgres_publishes_only_committed_messages_unchanged_and_in_order() {
    let database = PostgresDatabase::new().await;
    let (mut client, outbox) = open_shop(database.url()).await;
    let transaction = place(&mut client, &outbox, &message("undone")).await;
    transaction.rollback().await.unwrap();
    for message in ordered_messages() {
        let transaction = place(&mut client, &outbox, &message).await;
        transaction.commit().await.unwrap();
    }
    assert_publishes(&outbox, &ordered_messages()).await;
}

#[tokio::test]
async fn sqlite_publishes_only_committed_messages_unchanged_and_in_order() {
    let file = SqliteFile::new();
    let outbox: SqliteOutbox = open_outbox(&format!("{}?mode=rwc", file.url())).await;
    let pool = file.pool();
    let store = async |message| {
        let mut transaction = pool.begin().await.unwrap();
        let statement = outbox.statement(&message).unwrap();
        let query = sqlx::query(sqlx::AssertSqlSafe(statement.sql())).bind(statement.value());
        query.execute(&mut *transaction).await.unwrap();
        transaction
    };
    store(message("undone")).await.rollback().await.unwrap();
    for message in ordered_messages() {
        store(message).await.commit().await.unwrap();
    }
    assert_publishes(&outbox, &ordered_messages()).await;
}

#[tokio::test]
async fn duplicates_of_a_request_store_one_order_and_one_event() {
    #[idempotent]
    async fn create(State(url): State<String>, Extension(outbox): Extension<PostgresOutbox>) {
        let mut client = connect(&url).await;
        let transaction = place(&mut client, &outbox, &message("tea")).await;
        transaction.commit().await.unwrap();
    }
    let database = PostgresDatabase::new().await;
    let (client, outbox) = open_shop(database.url()).await;
    let app = Router::new()
        .route("/", post(create))
        .layer(Extension(outbox.clone()))
        .with_state(database.url().to_owned());
    assert_idempotent(InMemory::shared().on(app), keyed("/", "k", "")).await;
    assert_eq!(orders(&client).await, ["tea"]);
    assert_publishes(&outbox, &[message("tea")]).await;
}

#[tokio::test]
#[ignore = "another test runs this in a process of its own"]
async fn producer() {
    let (mut client, outbox) = open_shop(&arguments::<String>()).await;
    let transaction = place(&mut client, &outbox, &message("committed")).await;
    transaction.commit().await.unwrap();
    let _open = place(&mut client, &outbox, &message("open")).await;
    is_listening(([127, 0, 0, 1], 0).into());
    pending::<()>().await;
}

#[tokio::test]
async fn a_killed_process_leaves_the_events_of_exactly_its_committed_orders() {
    let database = PostgresDatabase::new().await;
    let producer = Process::start("producer", &database.url()).await;
    producer.kill().await;
    let (client, outbox) = open_shop(database.url()).await;
    assert_eq!(orders(&client).await, ["committed"]);
    assert_publishes(&outbox, &[message("committed")]).await;
}

#[tokio::test]
async fn a_statement_wakes_an_idle_relay() {
    let database = PostgresDatabase::new().await;
    let (mut client, outbox) = open_shop(database.url()).await;
    let broker = Broker::default();
    let relay = Relay::new(&outbox, broker.clone()).try_poll_interval(Duration::from_hours(1));
    tokio::spawn(relay.unwrap().run(pending::<()>()));
    // An idle relay doubles its pauses, so it polls after 8 s and then after 16 s.
    sleep(Duration::from_secs(10)).await;
    let transaction = place(&mut client, &outbox, &message("tea")).await;
    transaction.commit().await.unwrap();
    let published = until(|| !broker.0.lock().is_empty());
    timeout(Duration::from_secs(5), published).await.unwrap();
}

#[tokio::test]
async fn a_message_that_no_broker_would_accept_is_rejected_before_the_commit() {
    let file = SqliteFile::new();
    let outbox: SqliteOutbox = open_outbox(&format!("{}?mode=rwc", file.url())).await;
    let error = outbox.statement(&message("")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
    assert!(error.to_string().contains("message id is empty"), "{error}");
}
