//! Each test has a database of its own on MariaDB, and a Redis server of its own.

use axum::Extension;
use axum::extract::Request;
use futures_util::future::join_all;
use idempotent_runtime::{
    MemoryStore,
    testing::crash_test,
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    mariadb::MariaDatabase,
    redis::RedisServer,
    wait::eventually,
};
use serde::{Deserialize, Serialize};

use super::*;

const GUIDE: &str = include_str!("../../idempotent-runtime/src/guide/receipts.md");

const THIRTY_TO_BOB: &str = r#"{"from":1,"to":2,"cents":30}"#;
const ALL_TO_BOB: &str = r#"{"from":1,"to":2,"cents":100}"#;

/// The service with its demo accounts, which have 100 cents each.
struct Service {
    app: Router,
    pool: MySqlPool,
    runtime: IdempotencyRuntime,
    redis: RedisServer,
    _database: MariaDatabase,
}

impl Service {
    async fn start() -> Self {
        let database = MariaDatabase::create();
        let pool = MySqlPool::connect(&database.url()).await.unwrap();
        set_up_database(&pool).await.unwrap();
        let redis = RedisServer::start();
        let store = RedisStore::connect(&redis.url(), "bank").await.unwrap();
        let builder = IdempotencyRuntime::builder(Caller::subject());
        let runtime = builder.store(store).build().unwrap();
        Self {
            app: app(pool.clone()).layer(Extension(runtime.clone())),
            pool,
            runtime,
            redis,
            _database: database,
        }
    }

    /// A replica that shares the database with the others, but not the store.
    fn isolated_replica(&self) -> Router {
        let runtime = IdempotencyRuntime::in_memory(Caller::subject());
        app(self.pool.clone()).layer(Extension(runtime))
    }

    /// Sends a transfer as Ada.
    async fn transfer(&self, key: &str, body: &str) -> Reply {
        send(&self.app, request("ada", key, body)).await
    }

    fn flush_redis(&self) {
        assert_eq!(self.redis.cli(&["FLUSHALL"]), "OK");
    }

    async fn execute(&self, sql: &'static str) {
        sqlx::raw_sql(sql).execute(&self.pool).await.unwrap();
    }

    async fn count(&self, sql: &'static str) -> i64 {
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    async fn receipts(&self) -> i64 {
        self.count("SELECT COUNT(*) FROM receipts").await
    }

    async fn balances(&self) -> Vec<i64> {
        let query = sqlx::query_scalar("SELECT balance FROM accounts ORDER BY id");
        query.fetch_all(&self.pool).await.unwrap()
    }

    /// Returns when this many statements that take a lock are running.
    async fn wait_for_locking_statements(&self, expected: i64) {
        let sql = "SELECT COUNT(*) FROM information_schema.processlist
                   WHERE db = DATABASE() AND (info LIKE 'INSERT%' OR info LIKE '%FOR UPDATE')";
        let is_reached = async || self.count(sql).await == expected;
        eventually("the requests wait for locks", is_reached).await;
    }
}

fn request(user: &str, key: &str, body: &str) -> Request {
    let mut request = keyed("/transfers", key, body.to_owned());
    let token = format!("Bearer {user}").parse().unwrap();
    request.headers_mut().insert(AUTHORIZATION, token);
    request
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_retry_after_a_flush_gets_the_first_response() {
    let service = Service::start().await;
    let first = service.transfer("a", THIRTY_TO_BOB).await;
    first.assert_fresh(201);
    assert_eq!(first.text(), r#"{"id":1,"balance":70}"#);
    let replay = service.transfer("a", THIRTY_TO_BOB).await;
    replay.assert_replayed(201);
    service.transfer("b", THIRTY_TO_BOB).await.assert_fresh(201);

    service.flush_redis();
    let retry = service.transfer("a", THIRTY_TO_BOB).await;
    retry.assert_fresh(201);
    assert_eq!(retry.text(), first.text());
    assert_eq!(service.balances().await, [40, 160]);
    assert_eq!(service.count("SELECT COUNT(*) FROM transfers").await, 2);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn without_a_receipt_a_retry_after_a_flush_moves_the_money_again() {
    #[idempotent(required, subject = user.id)]
    async fn without_receipt(
        State(pool): State<MySqlPool>,
        user: User,
        Json(transfer): Json<Transfer>,
    ) -> Result<StatusCode, ApiError> {
        let mut tx = pool.begin().await?;
        let outcome = bank::move_money(&mut tx, user.id, &transfer).await?;
        outcome.map_err(ApiError::Rejected)?;
        tx.commit().await?;
        Ok(StatusCode::CREATED)
    }

    let mut service = Service::start().await;
    service.app = Router::new()
        .route("/transfers", post(without_receipt))
        .layer(Extension(service.runtime.clone()))
        .with_state(service.pool.clone());
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(201);
    let replay = service.transfer("a", THIRTY_TO_BOB).await;
    replay.assert_replayed(201);

    service.flush_redis();
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(201);
    assert_eq!(service.balances().await, [40, 160]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn concurrent_duplicates_without_a_shared_store_all_get_the_same_response() {
    let service = Service::start().await;
    // No duplicate can finish before all of them have begun their transactions.
    let mut blocker = service.pool.begin().await.unwrap();
    let lock = sqlx::query("SELECT id FROM accounts FOR UPDATE");
    lock.execute(&mut *blocker).await.unwrap();

    let duplicates = (0..6).map(async |_| {
        let replica = service.isolated_replica();
        send(&replica, request("ada", "a", ALL_TO_BOB)).await
    });
    let unblock = async {
        service.wait_for_locking_statements(6).await;
        blocker.rollback().await.unwrap();
    };
    let (replies, ()) = tokio::join!(join_all(duplicates), unblock);

    for reply in replies {
        reply.assert_fresh(201);
        assert_eq!(reply.text(), r#"{"id":1,"balance":0}"#);
    }
    assert_eq!(service.balances().await, [0, 200]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_different_payload_gets_a_422() {
    let service = Service::start().await;
    let first = service.transfer("a", THIRTY_TO_BOB).await;

    service.flush_redis();
    let changed = r#"{"from":1,"to":2,"cents":31}"#;
    service.transfer("a", changed).await.assert_fresh(422);
    let retry = service.transfer("a", THIRTY_TO_BOB).await;
    retry.assert_fresh(201);
    assert_eq!(retry.text(), first.text());
    assert_eq!(service.balances().await, [70, 130]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn json_fields_in_another_order_are_the_same_payload() {
    let service = Service::start().await;
    let first = service.transfer("a", THIRTY_TO_BOB).await;

    service.flush_redis();
    let reordered = r#"{ "cents": 30, "to": 2, "from": 1 }"#;
    let retry = service.transfer("a", reordered).await;
    retry.assert_fresh(201);
    assert_eq!(retry.text(), first.text());
    assert_eq!(service.balances().await, [70, 130]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_retry_succeeds_although_the_balance_is_no_longer_sufficient() {
    let service = Service::start().await;
    let first = service.transfer("a", ALL_TO_BOB).await;

    service.flush_redis();
    let retry = service.transfer("a", ALL_TO_BOB).await;
    retry.assert_fresh(201);
    assert_eq!(retry.text(), first.text());
    assert_eq!(service.balances().await, [0, 200]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_stored_result_of_another_type_is_not_quoted_in_the_error() {
    let service = Service::start().await;
    let receipt = Receipt::new("charge", "ann", "a", &30).unwrap();
    let old =
        receipt.write_once::<_, ReceiptError>(&service.pool, async |_| Ok("ch_4242".to_owned()));
    old.await.unwrap();

    let new = receipt.write_once(&service.pool, async |_| Ok(4242_u64));
    let error: ReceiptError = new.await.unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(!text.contains("ch_4242"), "{text}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_rejection_moves_no_money_and_leaves_no_receipt() {
    let service = Service::start().await;
    let full_account = "INSERT INTO accounts VALUES (3, 2, 9223372036854775807)";
    service.execute(full_account).await;

    for (from, to, cents, status, reason) in [
        (1, 2, 101, 402, "InsufficientFunds"),
        (1, 2, 0, 400, "AmountNotPositive"),
        (1, 2, -30, 400, "AmountNotPositive"),
        (1, 1, 30, 400, "SameAccount"),
        (1, 3, 30, 400, "BalanceTooLarge"),
        (1, 9, 30, 404, "UnknownAccount"),
        (9, 1, 30, 404, "UnknownAccount"),
        (2, 1, 30, 404, "UnknownAccount"),
    ] {
        let body = serde_json::to_string(&Transfer { from, to, cents }).unwrap();
        let reply = service.transfer("a", &body).await;
        assert_eq!(reply.text(), format!("\"{reason}\""), "{body}");
        reply.assert_fresh(status);
    }
    assert_eq!(service.balances().await, [100, 100, i64::MAX]);
    assert_eq!(service.receipts().await, 0);
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(201);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_failure_after_the_balance_updates_rolls_everything_back() {
    let service = Service::start().await;
    service.execute("RENAME TABLE transfers TO hidden").await;
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(500);
    assert_eq!(service.balances().await, [100, 100]);

    service.execute("RENAME TABLE hidden TO transfers").await;
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(201);
    assert_eq!(service.balances().await, [70, 130]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_deadlock_gets_a_500_and_its_retry_succeeds() {
    let service = Service::start().await;
    // MariaDB aborts the smaller of the two transactions, so this one writes many rows.
    let mut other = service.pool.begin().await.unwrap();
    let sql = "INSERT INTO transfers SELECT seq, 0, 0, 0 FROM seq_1_to_100;
               SELECT id FROM accounts WHERE id = 2 FOR UPDATE";
    sqlx::raw_sql(sql).execute(&mut *other).await.unwrap();

    let cause_deadlock = async {
        let locked = "SELECT 1 - COUNT(*) FROM accounts WHERE id = 1 FOR UPDATE SKIP LOCKED";
        let is_locked = async || service.count(locked).await == 1;
        eventually("the request locks account 1", is_locked).await;
        let lock = sqlx::query("SELECT id FROM accounts WHERE id = 1 FOR UPDATE");
        lock.execute(&mut *other).await.unwrap();
        other.rollback().await.unwrap();
    };
    let (reply, ()) = tokio::join!(service.transfer("a", THIRTY_TO_BOB), cause_deadlock);

    reply.assert_fresh(500);
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(201);
    assert_eq!(service.balances().await, [70, 130]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_closure_that_ignores_a_rollback_gets_an_error_and_changes_nothing() {
    let service = Service::start().await;
    for (key, has_duplicate, result_of_retry) in [("a", false, 3), ("b", true, 2)] {
        let receipt = Receipt::new("charge", "ann", key, &30).unwrap();
        let write = async |result: u8| {
            let written =
                receipt.write_once::<_, ReceiptError>(&service.pool, async |_| Ok(result));
            written.await.unwrap()
        };
        let first = receipt.write_once(&service.pool, async |connection| {
            // A deadlock does the same.
            sqlx::raw_sql("ROLLBACK")
                .execute(&mut *connection)
                .await
                .unwrap();
            let debit = sqlx::query("UPDATE accounts SET balance = balance - 30");
            debit.execute(connection).await.unwrap();
            if has_duplicate {
                write(2).await;
            }
            Ok(1)
        });
        assert!(matches!(first.await, Err(ReceiptError::RolledBack)));
        assert_eq!(write(3).await, result_of_retry);
        assert_eq!(service.balances().await, [100, 100]);
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_pool_keeps_its_autocommit_after_a_write_and_after_a_cancellation() {
    let mut service = Service::start().await;
    let options = service.pool.options().clone().max_connections(1);
    service.pool = options.connect_lazy_with((*service.pool.connect_options()).clone());
    for (key, is_cancelled) in [("a", false), ("b", true)] {
        let receipt = Receipt::new("charge", "ann", key, &30).unwrap();
        let cancel = tokio::sync::Notify::new();
        let write = receipt.write_once::<_, ReceiptError>(&service.pool, async |_| {
            if is_cancelled {
                cancel.notify_one();
                std::future::pending::<()>().await;
            }
            Ok(())
        });
        tokio::select! {
            written = write => written.unwrap(),
            () = cancel.notified() => {}
        }
        assert_eq!(service.count("SELECT @@autocommit").await, 1, "{key}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn another_caller_with_the_same_key_has_a_receipt_of_its_own() {
    let service = Service::start().await;
    service.transfer("a", THIRTY_TO_BOB).await.assert_fresh(201);

    service.flush_redis();
    let copied = request("bob", "a", THIRTY_TO_BOB);
    send(&service.app, copied).await.assert_fresh(404);
    let own = request("bob", "a", r#"{"from":2,"to":1,"cents":5}"#);
    send(&service.app, own).await.assert_fresh(201);
    assert_eq!(service.balances().await, [75, 125]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_request_without_a_key_moves_no_money() {
    let service = Service::start().await;
    let mut keyless = request("ada", "a", THIRTY_TO_BOB);
    keyless.headers_mut().remove("idempotency-key");
    send(&service.app, keyless).await.assert_fresh(400);

    // A direct call has no key, and `required` does not reject it.
    let state = State(service.pool.clone());
    let context = IdempotencyContext::default();
    let body = Json::<Transfer>::from_bytes(THIRTY_TO_BOB.as_bytes()).unwrap();
    let call = create_transfer(state, User { id: 1 }, context, body.into());
    assert!(matches!(call.into_inner().await, Err(ApiError::MissingKey)));
    assert_eq!(service.balances().await, [100, 100]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_purge_deletes_all_expired_receipts_and_no_others() {
    let service = Service::start().await;
    let expired = service.transfer("expired", THIRTY_TO_BOB).await;
    let age = "UPDATE receipts SET created_at = created_at - INTERVAL 2 HOUR";
    service.execute(age).await;
    let kept = service.transfer("kept", THIRTY_TO_BOB).await;
    let age = "UPDATE receipts SET created_at = created_at - INTERVAL 167 HOUR";
    service.execute(age).await;
    let several_batches =
        "INSERT INTO receipts SELECT seq, '', '', '2020-01-01' FROM seq_1_to_2500";
    service.execute(several_batches).await;

    tokio::spawn(receipt::purge_periodically(service.pool.clone()));
    eventually("one receipt is left", async || {
        service.receipts().await == 1
    })
    .await;

    service.flush_redis();
    let retry = service.transfer("kept", THIRTY_TO_BOB).await;
    assert_eq!(retry.text(), kept.text());
    let retry = service.transfer("expired", THIRTY_TO_BOB).await;
    assert_ne!(retry.text(), expired.text());
    assert_eq!(service.balances().await, [10, 190]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_operator_frees_a_key_with_the_statement_of_the_guide() {
    let service = Service::start().await;
    let first = service.transfer("key-1", THIRTY_TO_BOB).await;
    first.assert_fresh(201);

    let mut lines = GUIDE.lines();
    let delete = lines.find(|line| line.starts_with("DELETE FROM receipts"));
    service.execute(delete.unwrap()).await;
    service.flush_redis();
    let second = service.transfer("key-1", THIRTY_TO_BOB).await;
    second.assert_fresh(201);
    assert_eq!(service.balances().await, [40, 160]);
}

#[derive(Serialize, Deserialize)]
struct Payout {
    user: i64,
    transfer: Transfer,
}

impl Workflow for Payout {
    const NAME: &str = "payout";
    type State = MySqlPool;
    type Response = Json<Result<Booking, Rejection>>;

    async fn run(self, pool: &MySqlPool, steps: &mut Steps) -> Result<Self::Response, BoxError> {
        // The table of receipts remembers the key of the step for this long.
        let safety = CallSafety::KeyValidFor(receipt::RETENTION);
        let written = (self.user, &self.transfer);
        let outcome = steps
            .call("book", &written, safety, |key| self.book(pool, key))
            .await?;
        Ok(Json(outcome))
    }
}

impl Payout {
    async fn book(
        &self,
        pool: &MySqlPool,
        key: String,
    ) -> Result<Result<Booking, Rejection>, BoxError> {
        let receipt = Receipt::new("payout", "workflow", &key, &(self.user, &self.transfer))?;
        receipt
            .write_once(pool, async |connection| {
                let outcome = bank::move_money(connection, self.user, &self.transfer).await?;
                // A rejection is an `Ok` here, so it commits with the receipt.
                Ok(outcome)
            })
            .await
    }
}

fn payout(cents: i64) -> Payout {
    let (from, to) = (1, 2);
    let transfer = Transfer { from, to, cents };
    Payout { user: 1, transfer }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_step_moves_the_money_once_after_a_crash_at_any_point() {
    let service = Service::start().await;
    let set_up = async || {
        let reset = "UPDATE accounts SET balance = 100; DELETE FROM receipts";
        service.execute(reset).await;
        (MemoryStore::new(), service.pool.clone(), payout(30))
    };
    crash_test(set_up, async |_: &MySqlPool, response| {
        let expected = if response.is_some() {
            [70, 130]
        } else {
            [100, 100]
        };
        assert_eq!(service.balances().await, expected);
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_late_try_of_a_rejected_step_moves_no_money() {
    let service = Service::start().await;
    let payout = payout(150);
    let book = async || payout.book(&service.pool, "a".to_owned()).await.unwrap();
    assert_eq!(book().await, Err(Rejection::InsufficientFunds));

    service.execute("UPDATE accounts SET balance = 200").await;
    assert_eq!(book().await, Err(Rejection::InsufficientFunds));
    assert_eq!(service.balances().await, [200, 200]);
}
