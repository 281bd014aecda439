//! Settings of SQLite: each works, or is rejected at start-up with the cure.

use axum::{Extension, Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, Error, ErrorKind, IdempotencyRuntime, SqliteStore, Tx, idempotent,
    messages::{
        Consumer, Delivery, Event, InProcessBus, Inbox, Message, MessageBusSettings, Outbox, Relay,
    },
};
use idempotent_tests::{
    http::{keyed, send},
    service::Service,
    sqlite::SqliteFile,
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use sqlx::{
    Executor as _, Sqlite, SqlitePool,
    sqlite::{SqliteConnectOptions, SqlitePoolOptions},
};

fn pool(options: SqliteConnectOptions, connections: u32) -> SqlitePool {
    SqlitePoolOptions::new()
        .max_connections(connections)
        .connect_lazy_with(options)
}

async fn migrate(pool: &SqlitePool) -> Result<(), Error> {
    SqliteStore::migrate(pool).await?;
    Outbox::migrate(pool).await?;
    Inbox::migrate(pool).await
}

fn must_advise(error: Option<Error>, cure: &str) {
    let error = error.ok_or(cure).unwrap();
    assert_eq!(error.kind(), ErrorKind::Store, "{error}");
    assert!(format!("{error:#}").contains(cure), "{cure}: {error:#}");
}

#[tokio::test]
async fn a_setting_that_breaks_a_promise_is_rejected_by_the_store_the_outbox_and_the_inbox() {
    type Change = fn(SqliteConnectOptions) -> SqliteConnectOptions;
    let changes: [(Change, &str); 9] = [
        (|file| file.pragma("journal_mode", "OFF"), "to WAL"),
        (|file| file.pragma("journal_mode", "MEMORY"), "to WAL"),
        (|file| file.pragma("locking_mode", "EXCLUSIVE"), "to NORMAL"),
        (
            |file| file.shared_cache(true).pragma("read_uncommitted", "ON"),
            "`read_uncommitted`",
        ),
        (|file| file.filename(":memory:"), "`max_connections`"),
        (|file| file.filename(""), "`max_connections`"),
        (|file| file.pragma("query_only", "ON"), "`query_only`"),
        (|file| file.read_only(true), "`mode`"),
        (|file| file.immutable(true), "`immutable`"),
    ];
    for (change, cure) in changes {
        let file = SqliteFile::new();
        let options = file.options().pragma("journal_mode", "DELETE");
        let first = pool(options.clone(), 1);
        migrate(&first).await.unwrap();
        first.close().await;

        let pool = pool(change(options), 4);
        must_advise(SqliteStore::new(pool.clone(), "shop").await.err(), cure);
        must_advise(Outbox::new(pool.clone(), "shop").await.err(), cure);
        must_advise(Inbox::new(pool, "billing").await.err(), cure);
    }
}

/// Otherwise `migrate` could report a locked file, or missing columns.
#[tokio::test]
async fn a_pool_whose_connections_cannot_share_the_database_is_rejected_before_the_migration() {
    let file = SqliteFile::new();
    let exclusive = file.options().pragma("locking_mode", "EXCLUSIVE");
    must_advise(migrate(&pool(exclusive, 4)).await.err(), "to NORMAL");
    let private = SqliteConnectOptions::new();
    must_advise(migrate(&pool(private, 4)).await.err(), "`max_connections`");
}

#[derive(Serialize, Deserialize)]
struct Placed(String);

impl Event for Placed {
    const TYPE: &'static str = "placed";
}

#[idempotent(transaction)]
async fn order(
    mut tx: Tx<Sqlite>,
    Extension(outbox): Extension<Outbox<Sqlite>>,
    item: String,
) -> StatusCode {
    for event in [format!("{item} ordered"), format!("{item} paid")] {
        let message = Message::from_event(&Placed(event)).unwrap();
        let message = message.ordered_by("customer");
        outbox.publish_message(&mut tx, &message).await.unwrap();
    }
    if item == "sold out" {
        return StatusCode::GONE;
    }
    StatusCode::CREATED
}

async fn billing(pool: &SqlitePool) -> Consumer<Sqlite> {
    let table = "CREATE TABLE effects (id INTEGER PRIMARY KEY, item TEXT)";
    pool.execute(table).await.unwrap();
    let inbox = Inbox::new(pool.clone(), "billing").await.unwrap();
    let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    consumer.on(async |placed: Delivery<Placed>, mut tx| {
        let insert = sqlx::query("INSERT INTO effects (item) VALUES ($1)");
        insert.bind(&placed.0).execute(&mut *tx).await?;
        Ok(())
    })
}

/// A failure is rolled back, a success is replayed, and its events arrive once and in order.
async fn works(pool: SqlitePool) {
    migrate(&pool).await.unwrap();
    let store = SqliteStore::new(pool.clone(), "shop").await.unwrap();
    let outbox = Outbox::new(pool.clone(), "shop").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store);
    let app = Router::new()
        .route("/", post(order))
        .layer(Extension(outbox.clone()))
        .layer(Extension(runtime.build().unwrap()));
    let buy = async |item: &'static str| send(&app, keyed("/", "k", item)).await;
    buy("sold out").await.assert_fresh(410);
    buy("thé").await.assert_fresh(201);
    buy("thé").await.assert_replayed(201);

    let bus = InProcessBus::new()
        .try_subscribe(billing(&pool).await)
        .unwrap();
    let published = eventually("the outbox is empty", async || {
        let rows = pool.fetch_all("SELECT 1 FROM outbox_messages").await;
        rows.is_ok_and(|rows| rows.is_empty())
    });
    Relay::new(&outbox, bus).run(published).await;
    let effects = sqlx::query_scalar("SELECT item FROM effects ORDER BY id");
    let effects: Vec<String> = effects.fetch_all(&pool).await.unwrap();
    assert_eq!(effects, ["thé ordered", "thé paid"]);
}

#[tokio::test]
async fn other_settings_work() {
    for (pragma, value, connections) in [
        ("journal_mode", "DELETE", 4),
        ("journal_mode", "TRUNCATE", 4),
        ("journal_mode", "PERSIST", 4),
        ("synchronous", "OFF", 4),
        ("synchronous", "NORMAL", 4),
        ("locking_mode", "EXCLUSIVE", 1),
        ("foreign_keys", "OFF", 4),
        ("encoding", "'UTF-16le'", 4),
        ("case_sensitive_like", "ON", 4),
        ("reverse_unordered_selects", "ON", 4),
    ] {
        let file = SqliteFile::new();
        let options = SqliteConnectOptions::new()
            .filename(file.options().get_filename())
            .create_if_missing(true);
        works(pool(options.pragma(pragma, value), connections)).await;
    }
    let file = SqliteFile::new();
    works(pool(file.options().shared_cache(true), 4)).await;
    works(pool("sqlite::memory:".parse().unwrap(), 4)).await;
    works(pool(SqliteConnectOptions::new(), 1)).await;
}

#[tokio::test]
async fn a_full_database_rejects_new_requests_and_still_replays() {
    let file = SqliteFile::new();
    let pool = pool(file.options(), 1);
    migrate(&pool).await.unwrap();
    // The limit cannot be lower than the current size.
    pool.execute("PRAGMA max_page_count = 1").await.unwrap();
    let replica = Service::on([SqliteStore::new(pool, "shop").await.unwrap()]).replica();
    replica.send("/open", "x").await.assert_fresh(201);
    let mut status = StatusCode::CREATED;
    for n in 0..1000 {
        status = replica
            .spawn_with("/open", &n.to_string(), "x")
            .await
            .unwrap()
            .status;
        if status != 201 {
            break;
        }
    }
    assert_eq!(status, 503);
    assert!(!replica.guarded().contains(&false));
    replica.send("/open", "x").await.assert_replayed(201);
}

#[tokio::test]
async fn a_database_in_memory_that_has_lost_its_last_connection_runs_no_handler() {
    let pool = pool("sqlite::memory:".parse().unwrap(), 1);
    migrate(&pool).await.unwrap();
    let service = Service::on([SqliteStore::new(pool.clone(), "shop").await.unwrap()]);
    let replica = service.replica();
    replica.send("/open", "x").await.assert_fresh(201);
    pool.acquire().await.unwrap().close().await.unwrap();
    assert_eq!(replica.send("/open", "x").await.status, 503);
    assert_eq!(service.runs.count(), 1);
}
