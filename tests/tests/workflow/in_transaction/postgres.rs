//! Lost replies, roles, isolation levels and round trips on PostgreSQL.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use axum::{Extension, Router, extract::State, routing::post};
use futures_util::{
    FutureExt as _,
    future::{join, join_all},
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, PostgresStore, Tx, idempotent,
    testing::{assert_atomic, finish_workflows},
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    http::{keyed, until},
    postgres::{PostgresDatabase, proxied},
    provider::Plan,
    proxy::{Proxy, Then},
    store::HOUR,
    stored_form::StoredForm,
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Postgres};
use tokio::time::sleep;

use super::service::{Database, WITH_AND_WITHOUT_KEY, without_worker};

type Shop = Database<Postgres>;

/// A shop without a worker, whose only connection goes through a proxy.
async fn behind_proxy(database: PostgresDatabase, url: &str) -> (Proxy, Shop) {
    let (proxy, pool) = proxied(url, 1);
    let shop = Shop::on(pool, StoredForm::Plaintext, Arc::new(database)).await;
    shop.runtime.drain(HOUR).await.unwrap();
    (proxy, shop.replica(without_worker).await)
}

async fn migrated() -> PostgresDatabase {
    let database = PostgresDatabase::new().await;
    Shop::migrate(&database.pool(1)).await;
    database
}

#[tokio::test]
async fn a_commit_whose_reply_is_lost_has_started_its_workflow() {
    let database = migrated().await;
    let url = database.url().to_owned();
    let (proxy, shop) = behind_proxy(database, &url).await;
    for (key, status) in WITH_AND_WITHOUT_KEY.into_iter().zip([503, 500]) {
        proxy.lose_reply_to(b"COMMIT", Then::Close);
        shop.order(key, "").await.assert_fresh(status);
    }
    shop.order(Some("k"), "").await.assert_replayed(201);
    assert_eq!(shop.orders_and_mails().await, (2, 2));
}

#[tokio::test]
async fn a_journal_whose_insert_gets_no_reply_is_rolled_back() {
    let database = migrated().await;
    let url = database.url().to_owned();
    let (proxy, shop) = behind_proxy(database, &url).await;
    proxy.lose_reply_to(br#""workflow":"receipt""#, Then::Close);
    shop.order(Some("k"), "").await.assert_fresh(503);
    shop.order(Some("k"), "").await.assert_fresh(201);
    assert_eq!(shop.orders_and_mails().await, (1, 1));
}

#[tokio::test]
async fn an_ignored_failure_of_a_statement_starts_nothing() {
    let shop = Shop::new().await;
    for key in WITH_AND_WITHOUT_KEY {
        let reply = shop.order(key, "SELECT * FROM nowhere").await;
        assert_eq!(reply.problem(), "urn:idempotency:transaction-failed");
    }
    assert_eq!(shop.orders_and_mails().await, (0, 0));
}

#[tokio::test]
async fn a_tenant_without_access_to_the_store_starts_a_workflow() {
    let database = migrated().await;
    let tenant = database.create_role("").await;
    let audit = format!(
        "CREATE SCHEMA tenant;
        CREATE TABLE tenant.idempotency_records (LIKE idempotency_records INCLUDING ALL);
        CREATE TABLE commits (role text);
        GRANT USAGE ON SCHEMA tenant TO {tenant};
        GRANT INSERT ON commits TO {tenant};
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO public.commits VALUES (current_user); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON orders INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION audit()"
    );
    let pool = database.pool(4);
    pool.execute(AssertSqlSafe(audit)).await.unwrap();
    let shop = Shop::on(pool, StoredForm::Plaintext, Arc::new(database)).await;

    let script = format!("SET LOCAL search_path = tenant; SET LOCAL ROLE {tenant}");
    for (path, key) in [
        ("/tenant", Some("a")),
        ("/tenant", None),
        ("/pay", Some("b")),
    ] {
        shop.send(path, key, &script).await.assert_fresh(201);
    }
    assert_eq!(shop.orders_and_mails().await, (3, 3));
    // Deferred triggers still run with the role of the tenant.
    assert_eq!(
        shop.strings("SELECT role FROM commits").await,
        [&*tenant; 3]
    );
}

#[tokio::test]
async fn serializable_transactions_do_not_conflict_over_their_workflows() {
    let shop = Shop::new().await;
    for round in 0..5 {
        let keys = ["a", "b", "c", "d"].map(|key| format!("{key}{round}"));
        for _ in &keys {
            shop.provider.next("handler", Plan::WaitAtGate);
        }
        let orders = keys
            .iter()
            .map(|key| shop.send("/serializable", Some(key), "wait"));
        let open_gate = async {
            until(|| shop.provider.calls("handler") == 4 * (round + 1)).await;
            shop.provider.open_gate();
        };
        for reply in join(join_all(orders), open_gate).await.0 {
            reply.assert_fresh(201);
        }
    }
    assert_eq!(shop.orders_and_mails().await, (20, 20));
}

#[idempotent(transaction, changes_role)]
async fn tenant_without_start(mut tx: Tx<Postgres>, sql: String) {
    tx.execute("INSERT INTO orders VALUES ('tea')")
        .await
        .unwrap();
    if !sql.is_empty() {
        tx.execute(AssertSqlSafe(sql)).await.unwrap();
    }
}

#[tokio::test]
async fn starts_cost_one_round_trip_and_up_to_two_more_for_roles() {
    for (has_other_roles, switches, expected) in
        [(false, false, 1), (true, false, 2), (true, true, 3)]
    {
        let database = migrated().await;
        let tenant = database.create_role("").await;
        let member = format!("LOGIN IN ROLE {tenant}");
        let service = database.create_role(if has_other_roles { &member } else { "LOGIN" });
        let service = service.await;
        let grant = format!("GRANT ALL ON ALL TABLES IN SCHEMA public TO {service}");
        database
            .pool(1)
            .execute(AssertSqlSafe(grant))
            .await
            .unwrap();
        let url = database.url_as(&service);
        let (proxy, mut shop) = behind_proxy(database, &url).await;
        let plain = Router::new().route("/plain", post(tenant_without_start));
        shop.app = shop.app.merge(plain.layer(Extension(shop.runtime.clone())));

        let role = format!("SET LOCAL ROLE {tenant}");
        let role = if switches { &role } else { "" };
        let mut keys = (0..).map(|number: u32| format!("k{number}"));
        // The least of several counts, because a first request prepares its statements, and the
        // runtime has background tasks.
        let mut round_trips = async |path, script: &str| {
            let mut least = usize::MAX;
            for key in keys.by_ref().take(5) {
                let before = proxy.round_trips();
                let reply = shop.send(path, Some(&key), script).await;
                assert!(reply.status.is_success(), "{reply:?}");
                least = least.min(proxy.round_trips() - before);
            }
            least
        };
        let without_start = round_trips("/plain", role).await;
        let one_start = round_trips("/tenant", role).await;
        let ten_starts = round_trips("/tenant", &format!("9; {role}")).await;
        assert_eq!([one_start, ten_starts], [without_start + expected; 2]);
    }
}

/// Writes through a pool, which `assert_atomic` rejects in a handler.
#[derive(Serialize, Deserialize)]
struct Ship;

impl Workflow for Ship {
    const NAME: &str = "ship";
    type State = PgPool;
    type Response = ();

    async fn run(self, pool: &PgPool, steps: &mut Steps) -> Result<(), BoxError> {
        let insert = async |_| {
            pool.execute("INSERT INTO parents VALUES (1)")
                .await
                .map(drop)
        };
        Ok(steps
            .call("ship", &(), CallSafety::AtMostOnce, insert)
            .await?)
    }
}

#[idempotent(transaction)]
async fn order_and_ship(State(pool): State<PgPool>, mut tx: Tx<Postgres>, mistake: String) {
    const STRAY_WRITE: &str = "INSERT INTO children VALUES (NULL)";
    tx.execute("INSERT INTO orders VALUES ('tea')")
        .await
        .unwrap();
    tx.start(Ship);
    if mistake == "handler" {
        pool.execute(STRAY_WRITE).await.unwrap();
    }
    tx.after_commit(async move {
        // A worker that is not held back has time for its write.
        sleep(Duration::from_millis(300)).await;
        if mistake == "hook" {
            pool.execute(STRAY_WRITE).await.unwrap();
        }
    });
}

#[tokio::test]
async fn assert_atomic_blames_the_handler_and_its_hooks_but_not_its_workflow() {
    let database = migrated().await;
    let pool = database.pool(8);
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(PostgresStore::new(pool.clone(), "shop").await.unwrap())
        .workflow::<Ship>(pool.clone())
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(order_and_ship))
        .with_state(pool.clone())
        .layer(Extension(runtime.clone()));
    for mistake in ["none", "handler", "hook"] {
        let check = assert_atomic(database.url(), app.clone(), keyed("/", mistake, mistake));
        match AssertUnwindSafe(check.into_future()).catch_unwind().await {
            Ok(_) => assert_eq!(mistake, "none"),
            Err(panic) => {
                let message = panic.downcast::<String>().unwrap();
                assert!(message.contains("a write to `children` has"), "{message}");
                assert_ne!(mistake, "none");
            }
        }
        // The worker goes on after the check.
        let shipped = async || pool.execute("DELETE FROM parents").await.unwrap();
        eventually("the order ships", async || {
            shipped().await.rows_affected() == 1
        })
        .await;
        finish_workflows(&runtime).await;
    }
}
