//! `assert_atomic` accepts a handler that commits everything together, and explains each mistake.

use std::panic::AssertUnwindSafe;

use axum::{
    Extension, Router,
    response::{IntoResponse as _, Response},
    routing::post,
};
use futures_util::FutureExt as _;
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, Tx, idempotent,
    testing::{AssertAtomic, assert_atomic, assert_idempotent},
};
use idempotent_tests::{
    http::keyed,
    postgres::{PARTITIONS, PostgresDatabase},
    wait::eventually,
};
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Postgres};

use crate::shop::{Attempt, Outcome, Pause, Replica, Shop, created, pause_before_statement};

const INSERT: &str = "INSERT INTO orders (item) VALUES ('tea')";
const SEPARATE_ORDER: &str = "a write to `orders` has not committed in one transaction";
const NO_WRITE: &str = "the request has committed no write";

/// Each body has a key of its own.
fn check(shop: &Shop, app: &Router, body: &str) -> AssertAtomic {
    let key = body.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let request = keyed("/", &key, body.to_owned());
    assert_atomic(shop.database.url(), app.clone(), request)
}

async fn assert_fails(check: impl IntoFuture<Output = Response>, parts: &[&str]) {
    let checked = AssertUnwindSafe(check.into_future()).catch_unwind().await;
    let message = checked.unwrap_err().downcast::<String>().unwrap();
    for part in parts {
        assert!(message.contains(part), "`{part}` is not in: {message}");
    }
}

async fn assert_nothing_is_left(shop: &Shop) {
    let sql = "SELECT tgname::text FROM pg_trigger
        UNION SELECT nspname::text FROM pg_namespace WHERE nspname LIKE 'idempotent%'";
    let left: Vec<String> = sqlx::query_scalar(sql).fetch_all(&shop.pool).await.unwrap();
    assert_eq!(left, [""; 0]);
}

/// The body names the mistake.
async fn place_wrongly(mut attempt: Attempt) -> Outcome<Response> {
    let mistake = attempt.item.clone();
    let mut tx = attempt.pool.begin().await?;
    match mistake.as_str() {
        "second transaction" => {
            attempt.insert().await?.0.commit().await?;
            tx.execute("SELECT FROM orders").await?
        }
        "write on the pool" => attempt.pool.execute(INSERT).await?,
        _ => tx.execute(INSERT).await?,
    };
    match mistake.as_str() {
        "default context" => attempt.context = IdempotencyContext::default(),
        "statement after the commit" => {
            tx.commit().await?;
            tx = attempt.pool.begin().await?;
        }
        _ => {}
    }
    let response = match mistake.as_str() {
        "no call" => created(1).into_response(),
        "no statement" => attempt.context.prepare_record(created(1))?.into_response(),
        _ => attempt.record(&mut tx, 1).await?.into_response(),
    };
    if mistake == "no commit" {
        tx.rollback().await?;
    } else {
        tx.commit().await?;
    }
    if mistake == "late failure" {
        return Err("the debit has failed".into());
    }
    Ok(response)
}

/// Sends the statements of the body through the pool, and then follows the guide.
async fn place_after_statements(attempt: Attempt) -> Outcome {
    attempt
        .pool
        .execute(AssertSqlSafe(attempt.item.clone()))
        .await?;
    attempt.place().await
}

#[tokio::test]
async fn each_mistake_of_a_handler_is_found_and_explained() {
    let shop = Shop::new().await;
    let app = shop.replica(place_wrongly).await.app;
    assert_eq!(check(&shop, &app, "none").await.status(), 201);
    for (mistake, parts) in [
        (
            "no call",
            [SEPARATE_ORDER, "201", "does not call `prepare_record`"],
        ),
        (
            "second transaction",
            [SEPARATE_ORDER, "201", "a transaction of its own"],
        ),
        (
            "default context",
            [SEPARATE_ORDER, "201", "`IdempotencyContext::default()`"],
        ),
        (
            "no statement",
            [SEPARATE_ORDER, "500", "does not execute the statement"],
        ),
        ("no commit", [NO_WRITE, "500", "does not commit"]),
        (
            "write on the pool",
            [SEPARATE_ORDER, "502", "through the pool"],
        ),
        (
            "statement after the commit",
            [SEPARATE_ORDER, "502", "after the commit"],
        ),
        (
            "late failure",
            ["has failed after its commit", "201", "before the commit"],
        ),
        ("none", [NO_WRITE, "201", "its key is not new"]),
    ] {
        assert_fails(check(&shop, &app, mistake), &parts).await;
        assert_nothing_is_left(&shop).await;
    }
}

#[tokio::test]
async fn each_mistake_of_the_setup_is_found_and_explained() {
    let (shop, other) = (Shop::new().await, Shop::new().await);
    let in_memory = IdempotencyRuntime::in_memory(Caller::shared());
    for (runtime, path, response, cause) in [
        (
            other.runtime().await,
            "/",
            "502",
            "another database than your tables",
        ),
        (in_memory, "/", "misconfigured", "has no `PostgresStore`"),
        (
            shop.runtime().await,
            "/plain",
            "502",
            "but lacks the option",
        ),
    ] {
        let app = Replica::new(runtime, shop.pool.clone(), Attempt::place).app;
        let check = assert_atomic(shop.database.url(), app.clone(), keyed(path, "a", ""));
        assert_fails(check, &[NO_WRITE, response, cause]).await;
        let duplicates = assert_idempotent(app, keyed(path, "b", ""));
        assert_fails(duplicates, &["the service fails", response, cause]).await;
    }
}

#[tokio::test]
async fn the_record_of_an_inner_request_does_not_count() {
    let shop = Shop::new().await;
    let inner = shop.good_replica().await;
    let outer = Router::new().route("/", post(async move || inner.order().await.status));
    assert_fails(check(&shop, &outer, "tea"), &["add the attribute"]).await;
}

#[tokio::test]
async fn assert_idempotent_shows_the_500_that_comes_before_the_409s() {
    let shop = Shop::new().await;
    let app = shop.replica(place_wrongly).await.app;
    let duplicates = assert_idempotent(app, keyed("/", "k", "no commit"));
    assert_fails(duplicates, &["transaction-failed", "does not commit"]).await;
}

#[tokio::test]
async fn it_sees_each_kind_of_write_and_table_unless_that_is_ignored() {
    let shop = Shop::on(PostgresDatabase::partitioned(PARTITIONS[1]).await).await;
    shop.execute(
        r#"CREATE SCHEMA audit;
        CREATE TABLE audit."Log's" (day int) PARTITION BY LIST (day);
        CREATE TABLE audit.all_days PARTITION OF audit."Log's" DEFAULT"#,
    )
    .await;
    let table = r#"audit."Log's""#;
    let app = shop.replica(place_after_statements).await.app;
    for write in [
        format!("INSERT INTO {table} VALUES (1)"),
        format!("UPDATE {table} SET day = 2"),
        format!("DELETE FROM {table}"),
        format!("DELETE FROM {table} WHERE false"),
        format!("TRUNCATE {table}"),
        "TRUNCATE audit.all_days".to_owned(),
    ] {
        let message = format!("a write to `{table}` has");
        assert_fails(check(&shop, &app, &write), &[&message]).await;
    }
    let insert = format!("INSERT INTO {table} VALUES (3)");
    check(&shop, &app, &insert).ignore(table).await;
    check(&shop, &app, &format!("BEGIN; {insert}; ROLLBACK")).await;

    assert_fails(check(&shop, &app, INSERT).ignore(table), &[SEPARATE_ORDER]).await;
    let misspelled = check(&shop, &app, "SELECT").ignore("audit.lgo");
    assert_fails(misspelled, &[r#""audit.lgo" does not exist"#]).await;
    assert_nothing_is_left(&shop).await;
}

#[tokio::test]
async fn it_checks_the_transaction_of_the_library_too() {
    #[idempotent(transaction)]
    async fn create(Extension(pool): Extension<PgPool>, mut tx: Tx<Postgres>, target: String) {
        let mut savepoint = tx.savepoint().await.unwrap();
        savepoint.execute(INSERT).await.unwrap();
        savepoint.commit().await.unwrap();
        if target == "pool" {
            pool.execute(INSERT).await.unwrap();
        }
    }
    let shop = Shop::new().await;
    let app = Router::new()
        .route("/", post(create))
        .layer(Extension(shop.pool.clone()))
        .layer(Extension(shop.runtime().await));
    check(&shop, &app, "transaction").await;
    assert_fails(check(&shop, &app, "pool"), &[SEPARATE_ORDER]).await;
}

#[tokio::test]
async fn it_waits_for_a_transaction_that_outlives_the_handler() {
    const WAITING: &str = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'";
    let shop = Shop::on(PostgresDatabase::isolated("repeatable read").await).await;
    // The column makes this table look a little like that of a store.
    shop.execute("CREATE TABLE tokens (replaced_token text)")
        .await;
    let replica = shop.replica(async |attempt: Attempt| {
        let mut writes = [INSERT, "INSERT INTO tokens DEFAULT VALUES"];
        if attempt.item == "tokens first" {
            writes.reverse();
        }
        let [first, second] = writes;
        let pool = attempt.pool.clone();
        let mut tx = pool.begin().await?;
        tx.execute(first).await?;
        tokio::spawn(async move {
            while pool.fetch_optional(WAITING).await.unwrap().is_none() {}
            tx.execute(second).await.unwrap();
            tx.commit().await.unwrap();
        });
        attempt.place().await
    });
    let app = replica.await.app;
    for order in ["orders first", "tokens first"] {
        assert_fails(check(&shop, &app, order), &["`orders`, `tokens`"]).await;
    }
}

#[tokio::test]
async fn the_triggers_are_removed_after_a_panic_of_the_handler() {
    let shop = Shop::new().await;
    let replica = shop.replica(async |attempt: Attempt| -> Outcome {
        let _transaction = attempt.insert().await?;
        panic!("no {} today", attempt.item)
    });
    assert_fails(check(&shop, &replica.await.app, "tea"), &["no tea today"]).await;
    assert_nothing_is_left(&shop).await;
}

#[tokio::test]
async fn a_second_check_fails_while_the_first_runs_and_cleans_up_after_it_was_dropped() {
    const LOCKS: &str = "SELECT FROM pg_locks JOIN pg_database ON pg_database.oid = database
        WHERE locktype = 'advisory' AND datname = current_database()";
    let shop = Shop::new().await;
    let pause = Pause::new();
    let in_handler = pause.clone();
    let paused = shop.replica(move |attempt| pause_before_statement(attempt, in_handler.clone()));
    let paused = paused.await;
    let first = tokio::spawn(check(&shop, &paused.app, "first").into_future());
    pause.until_reached().await;
    let app = shop.good_replica().await.app;
    assert_fails(check(&shop, &app, "second"), &["a database of its own"]).await;

    first.abort();
    pause.end().await;
    eventually("the first check and its handler have ended", async || {
        paused.runtime.in_flight() == 0 && shop.pool.fetch_optional(LOCKS).await.unwrap().is_none()
    })
    .await;
    check(&shop, &app, "third").await;
    assert_nothing_is_left(&shop).await;
}
