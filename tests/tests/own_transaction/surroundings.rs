//! The handler is right, but its return type, its layers or its connection are unusual.

use std::future::pending;

use axum::{
    Extension, Json, Router,
    extract::{Request, State},
    http::{Extensions, StatusCode},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::post,
};
use futures_util::future::join_all;
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyLayer, IdempotencyRuntime, PostgresStore, Verdict,
    idempotent,
};
use idempotent_tests::{
    http::{keyed, send},
    log::Log,
    shutdown::{assert_rejected, shut_down},
};
use sqlx::PgPool;
use tokio::{select, sync::Notify};

use crate::shop::{Attempt, Paused, Shop, created, execute, pause_before_commit, respond};

fn attempt(pool: PgPool, context: IdempotencyContext, item: &str) -> Attempt {
    Attempt {
        context,
        pool,
        item: item.to_owned(),
    }
}

#[tokio::test]
async fn an_error_without_a_status_frees_the_key_unless_a_record_is_committed() {
    #[idempotent(own_transaction)]
    async fn fail(
        State(pool): State<PgPool>,
        context: IdempotencyContext,
        when: String,
    ) -> Result<(), String> {
        if when == "after the commit" {
            drop(attempt(pool, context, "tea").place().await.unwrap());
        }
        Err("failed".to_owned())
    }
    let (log, _guard) = Log::begin();
    let shop = Shop::new().await;
    let app = Router::new()
        .route("/", post(fail))
        .layer(Extension(shop.runtime().await))
        .with_state(shop.pool.clone());
    for _ in 0..2 {
        send(&app, keyed("/", "a", "at once"))
            .await
            .assert_fresh(200);
        let committed = send(&app, keyed("/", "b", "after the commit")).await;
        committed.assert_replayed(201);
    }
    assert_eq!(shop.order_ids().await, [1]);
    assert_eq!(log.with("without `prepare_record`"), [""; 0]);
}

#[tokio::test]
async fn each_request_of_a_batch_gets_its_own_response() {
    async fn batch(
        State(router): State<Router>,
        context: IdempotencyContext,
        extensions: Extensions,
    ) -> Json<Vec<String>> {
        let replies = ["a", "b", "c", "d"].map(async |key| {
            let mut request = keyed("/", key, key);
            *request.extensions_mut() = extensions.clone();
            send(&router, request).await.text()
        });
        let replies = join_all(replies).await;
        assert_eq!(context.key(), None);
        Json(replies)
    }
    let shop = Shop::new().await;
    let app = Router::new()
        .route("/batch", post(batch))
        .with_state(shop.good_replica().await.app);
    let reply = send(&app, keyed("/batch", "k", "")).await;

    let ids = sqlx::query_scalar("SELECT id::text FROM orders ORDER BY item");
    let ids: Vec<String> = ids.fetch_all(&shop.pool).await.unwrap();
    assert_eq!(reply.text(), serde_json::to_string(&ids).unwrap());
}

#[tokio::test]
async fn a_timeout_below_the_layer_frees_the_key_unless_a_record_is_committed() {
    static TIMEOUT: Notify = Notify::const_new();
    async fn timeout(request: Request, next: Next) -> Response {
        select! {
            response = next.run(request) => response,
            () = TIMEOUT.notified() => StatusCode::GATEWAY_TIMEOUT.into_response(),
        }
    }
    async fn create(
        State(pool): State<PgPool>,
        context: IdempotencyContext,
        hangs: String,
    ) -> Response {
        let attempt = attempt(pool, context, "tea");
        let (mut tx, id) = attempt.insert().await.unwrap();
        if hangs != "in the transaction" {
            drop(attempt.record(&mut tx, id).await.unwrap());
        }
        if hangs == "after the commit" {
            tx.commit().await.unwrap();
        }
        TIMEOUT.notify_one();
        pending().await
    }
    let shop = Shop::new().await;
    let app = Router::new()
        .route("/", post(create))
        .layer(from_fn(timeout))
        .layer(IdempotencyLayer::new(shop.runtime().await).own_transaction())
        .with_state(shop.pool.clone());
    for _ in 0..2 {
        let rolled_back = send(&app, keyed("/", "a", "in the transaction")).await;
        rolled_back.assert_fresh(504);
        let rolled_back = send(&app, keyed("/", "c", "after the statement")).await;
        rolled_back.assert_fresh(504);
        let committed = send(&app, keyed("/", "b", "after the commit")).await;
        committed.assert_replayed(201);
    }
    assert_eq!(shop.order_ids().await.len(), 1);
}

#[tokio::test]
async fn the_verdict_of_the_runtime_cannot_store_a_timeout_but_can_call_it_unknown() {
    let shop = Shop::new().await;
    let store = PostgresStore::new(shop.pool.clone(), "orders")
        .await
        .unwrap();
    for (key, verdict, retry) in [
        ("a", Verdict::Store, 504),
        ("b", Verdict::OutcomeUnknown, 409),
    ] {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
        let runtime = builder.verdict(move |_| verdict).build().unwrap();
        let app = Router::new()
            .route("/", post(async || StatusCode::GATEWAY_TIMEOUT))
            .layer(IdempotencyLayer::new(runtime).own_transaction());
        send(&app, keyed("/", key, "")).await.assert_fresh(504);
        send(&app, keyed("/", key, "")).await.assert_fresh(retry);
    }
}

#[tokio::test]
async fn the_predicate_locks_of_an_earlier_transaction_do_not_count_as_a_transaction() {
    let shop = Shop::new().await;
    let replica = shop.replica(async |attempt: Attempt| {
        // While this transaction is open, PostgreSQL keeps the predicate locks of the next one.
        const READ: &str = "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT FROM orders";
        let mut open = attempt.pool.acquire().await?.detach();
        sqlx::raw_sql(READ).execute(&mut open).await?;
        let mut used = attempt.pool.acquire().await?;
        sqlx::raw_sql(READ).execute(&mut *used).await?;
        sqlx::raw_sql("COMMIT").execute(&mut *used).await?;

        let (_rolled_back, id) = attempt.insert().await?;
        let record = attempt.context.prepare_record(created(id))?;
        execute(&mut used, &record).await?;
        Ok(record)
    });
    let reply = replica.await.order().await;
    reply.assert_fresh(502);
    assert!(reply.text().contains("in your transaction"), "{reply:?}");
}

#[tokio::test]
async fn a_failover_is_named_as_a_cause_of_a_missing_record() {
    let (log, _guard) = Log::begin();
    let shop = Shop::new().await;
    // For the library, a commit that a failover has lost looks like this rollback.
    let replica = shop.replica(async |attempt: Attempt| {
        let (mut tx, id) = attempt.insert().await?;
        let record = attempt.record(&mut tx, id).await;
        tx.rollback().await?;
        Ok(respond(record))
    });
    replica.await.order().await.assert_fresh(500);
    assert_eq!(log.with("a failover of the database").len(), 1);
}

#[tokio::test]
async fn a_shutdown_waits_for_an_open_transaction_and_rejects_a_late_request() {
    let shop = Shop::new().await;
    let paused = Paused::start(&shop, pause_before_commit).await;
    let runtime = paused.replica.runtime.clone();
    let (log, _guard) = Log::begin();
    let shutdown = async {
        shut_down(&runtime).await;
        assert_eq!(shop.order_ids().await.len(), 1);
    };
    let clients = async {
        assert_rejected(&paused.replica.send("late", "tea").await);
        paused.finish().await.assert_fresh(201);
    };
    tokio::join!(biased; shutdown, clients);
    assert_eq!(shop.valid_claims().await, 0);
    assert_eq!(log.with("ERROR"), [""; 0]);
}
