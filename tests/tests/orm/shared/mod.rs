//! The tests for both databases, and their service.

mod writes;
mod savepoints;
mod workflows;

use axum::{Extension, Router, routing::MethodRouter};
use idempotent_runtime::{
    Caller, IdempotencyRuntime,
    messages::{Event, Outbox},
    store::SqlStore,
};
use idempotent_tests::http::{Reply, Runs, keyed, send};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Schema};
use serde::{Deserialize, Serialize};

use super::{Database, Db, MODULE, SLOW_QUERY, create_database};
use crate::entity::{line, order};

#[derive(Serialize, Deserialize)]
struct Placed {
    item: String,
}

impl Event for Placed {
    const TYPE: &'static str = "order.placed";
}

fn fail_first(runs: &Runs) -> Result<(), DbErr> {
    match runs.add() {
        1 => Err(DbErr::RecordNotInserted),
        _ => Ok(()),
    }
}

struct Shop {
    url: String,
    store: SqlStore<Db>,
    _database: Database,
}

impl Shop {
    async fn new() -> Self {
        let (url, database) = create_database().await;
        let store = SqlStore::<Db>::connect(&url, "shop").await.unwrap();
        Outbox::migrate(store.pool()).await.unwrap();
        let db = DatabaseConnection::from(store.pool().clone());
        let schema = Schema::new(db.get_database_backend());
        for table in [
            schema.create_table_from_entity(order::Entity),
            schema.create_table_from_entity(line::Entity),
        ] {
            db.execute(&table).await.unwrap();
        }
        Self {
            url,
            store,
            _database: database,
        }
    }

    /// The items of the committed orders.
    async fn items(&self) -> Vec<String> {
        let items = sqlx::query_scalar("SELECT item FROM orders ORDER BY id");
        items.fetch_all(self.store.pool()).await.unwrap()
    }

    /// Checks the number of committed orders, lines, events and records.
    async fn assert_rows(&self, expected: i64) {
        for table in ["orders", "lines", "outbox_messages", "idempotency_records"] {
            let count = sqlx::AssertSqlSafe(format!("SELECT count(*) FROM {table}"));
            let rows: i64 = sqlx::query_scalar(count)
                .fetch_one(self.store.pool())
                .await
                .unwrap();
            assert_eq!(rows, expected, "{table}");
        }
    }
}

/// A new replica with one route.
async fn service(url: &str, route: MethodRouter<Outbox<Db>>) -> Router {
    let store = SqlStore::<Db>::connect(url, "shop").await.unwrap();
    let outbox = Outbox::new(store.pool().clone(), "shop").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store);
    Router::new()
        .route("/", route)
        .layer(Extension(runtime.build().unwrap()))
        .with_state(outbox)
}

/// Sends a request. The key is always the same.
async fn request(app: &Router, body: &'static str) -> Reply {
    send(app, keyed("/", "\"k\"", body)).await
}
