//! Handlers, steps and consumers that change their `search_path`, role or isolation level.

use std::{pin::pin, task::Poll, time::Duration};

use axum::{
    BoxError, Extension, Router, extract::State, http::StatusCode, response::IntoResponse,
    routing::post,
};
use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, PostgresStore, Subject, Tx, idempotent,
    messages::{Inbox, Message, Outbox, PostgresOutbox},
    rpc::RpcError,
    transaction::IsolationLevel,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{Reply, keyed, post as request, send},
    log::Log,
    payments::settings,
    postgres::{PostgresDatabase, PostgresServer, proxied},
    proxy::Proxy,
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, PgPool, Postgres, postgres::PgPoolOptions};

/// Tables with the names of ours stand first in the tenant's `search_path`. The deferred trigger
/// records the role at the commit.
const TENANT: &str = "
    CREATE SCHEMA tenant;
    CREATE TABLE tenant.orders (item text);
    CREATE TABLE tenant.commits (role text, isolation text, path text);
    CREATE FUNCTION tenant.audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO tenant.commits VALUES (current_user, current_setting('transaction_isolation'),
            current_setting('search_path'));
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON tenant.orders INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION tenant.audit();
    CREATE TABLE tenant.idempotency_records (LIKE idempotency_records INCLUDING ALL);
    CREATE TABLE tenant.outbox_messages (LIKE outbox_messages INCLUDING ALL);
    DO $$ BEGIN CREATE ROLE \"Tenant A\";
    EXCEPTION WHEN duplicate_object OR unique_violation THEN END $$;
    GRANT USAGE ON SCHEMA tenant TO \"Tenant A\";
    GRANT INSERT ON tenant.orders, tenant.commits TO \"Tenant A\";
    REVOKE USAGE ON SCHEMA public FROM PUBLIC";

const SEARCH_PATH: &str = "SET LOCAL search_path = tenant";
const ROLE: &str = "SET LOCAL ROLE \"Tenant A\"";
const SERIALIZABLE: &str = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE";

/// Sends the statements `first`, publishes an event and writes an order.
async fn order(tx: &mut PgConnection, outbox: &PostgresOutbox, first: &str) -> sqlx::Result<()> {
    sqlx::raw_sql(AssertSqlSafe(first))
        .execute(&mut *tx)
        .await?;
    outbox.publish_message(tx, &event()).await?;
    tx.execute("INSERT INTO tenant.orders VALUES ('tea')")
        .await?;
    Ok(())
}

fn event() -> Message {
    Message::new("it's \"1\"", "ordered", vec![0, 255, b'\\']).ordered_by("null")
}

macro_rules! handler {
    ($name:ident, $($option:tt)*) => {
        #[idempotent($($option)*)]
        async fn $name(
            State(outbox): State<PostgresOutbox>,
            mut tx: Tx<Postgres>,
            first: String,
        ) -> impl IntoResponse {
            match order(&mut tx, &outbox, &first).await {
                Ok(()) => (StatusCode::CREATED, String::new()),
                Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()),
            }
        }
    };
}
handler!(plain, transaction);
handler!(with_role, transaction, changes_role);
handler!(read_committed, transaction, isolation = "read_committed");
handler!(repeatable_read, transaction, isolation = "repeatable_read");
handler!(serializable, transaction, isolation = "serializable");

#[derive(Serialize, Deserialize)]
struct Checkout {
    first: String,
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = PostgresOutbox;
    type Response = StatusCode;

    async fn run(self, outbox: &PostgresOutbox, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let write = async |tx: &mut Tx<Postgres>| order(tx, outbox, &self.first).await;
        steps.transaction("order", &(), write).await?;
        Ok(StatusCode::CREATED)
    }
}

#[idempotent(workflow, subject = String::from("alice"))]
async fn checkout(first: String) -> Checkout {
    Checkout { first }
}

struct Service {
    app: Router,
    runtime: IdempotencyRuntime,
    outbox: PostgresOutbox,
    pool: PgPool,
}

impl Service {
    async fn migrate(pool: &PgPool) {
        PostgresStore::migrate(pool).await.unwrap();
        Outbox::migrate(pool).await.unwrap();
        Inbox::migrate(pool).await.unwrap();
        pool.execute(TENANT).await.unwrap();
    }

    async fn new(database: &PostgresDatabase) -> Self {
        let pool = database.pool(2);
        Self::migrate(&pool).await;
        Self::start(pool, Outbox::handlers_change_role).await
    }

    async fn start(pool: PgPool, configure: fn(PostgresOutbox) -> PostgresOutbox) -> Self {
        let outbox = configure(Outbox::new(pool.clone(), "orders").await.unwrap());
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(settings().workflows(|workflows| workflows.worker_concurrency(0)))
            .store(PostgresStore::new(pool.clone(), "orders").await.unwrap())
            .workflow::<Checkout>(outbox.clone())
            .build()
            .unwrap();
        let app = Router::new()
            .route("/plain", post(plain))
            .route("/role", post(with_role))
            .route("/read_committed", post(read_committed))
            .route("/repeatable_read", post(repeatable_read))
            .route("/serializable", post(serializable))
            .route("/step", post(checkout))
            .layer(Extension(runtime.clone()))
            .with_state(outbox.clone());
        Self {
            app,
            runtime,
            outbox,
            pool,
        }
    }

    async fn send(&self, path: &str, key: &str, first: &str) -> Reply {
        send(&self.app, keyed(path, key, first.to_owned())).await
    }

    async fn text(&self, query: &str) -> String {
        let query = format!(
            "SELECT coalesce(string_agg(text::text, ', '), '') FROM ({query}) AS rows (text)"
        );
        let query = sqlx::query_scalar(AssertSqlSafe(query));
        query.fetch_one(&self.pool).await.unwrap()
    }

    /// Checks that a request and its retry write one order and one event, into the right tables.
    async fn assert_runs_once(&self, path: &str, first: &str) {
        let clear =
            "DELETE FROM tenant.orders; DELETE FROM tenant.commits; DELETE FROM outbox_messages";
        self.pool.execute(clear).await.unwrap();
        self.send(path, "k", first).await.assert_fresh(201);
        self.send(path, "k", first).await.assert_replayed(201);
        assert_eq!(
            self.text("SELECT item FROM tenant.orders").await,
            "tea",
            "{path}"
        );
        let events = "SELECT concat_ws(' ', namespace, message_id, event_type, body, headers, ordering_key) FROM outbox_messages";
        assert_eq!(
            self.text(events).await,
            r#"orders it's "1" ordered \x00ff5c [] null"#
        );
        let strays = "SELECT 1 FROM tenant.idempotency_records UNION ALL SELECT 1 FROM tenant.outbox_messages";
        assert_eq!(self.text(strays).await, "", "{path}");
    }
}

#[tokio::test]
async fn another_search_path_reaches_the_same_tables() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(1);
    Service::migrate(&pool).await;
    let service = Service::start(pool, |outbox| outbox).await;
    service.assert_runs_once("/plain", SEARCH_PATH).await;
    service.assert_runs_once("/step", SEARCH_PATH).await;
}

#[tokio::test]
async fn the_statement_for_another_driver_reaches_the_same_table() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let statement = service.outbox.statement(&event()).unwrap();
    let mut transaction = service.pool.begin().await.unwrap();
    transaction.execute(SEARCH_PATH).await.unwrap();
    let query = sqlx::query(AssertSqlSafe(statement.sql())).bind(statement.value());
    query.execute(&mut *transaction).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(
        service.text("SELECT event_type FROM outbox_messages").await,
        "ordered"
    );
}

#[tokio::test]
async fn the_tables_are_found_later_if_the_database_is_down_at_the_start() {
    let mut server = PostgresServer::start();
    Service::migrate(&server.pool(1)).await;
    server.kill();
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_secs(2));
    let pool = pool.max_connections(1).connect_lazy(&server.url()).unwrap();
    let start = || Service::start(pool.clone(), Outbox::handlers_change_role);
    let (handlers, steps, other_driver) = tokio::join!(start(), start(), start());
    let error = other_driver.outbox.statement(&event()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store);

    server.restart();
    let first = format!("{SEARCH_PATH}; {ROLE}");
    handlers.assert_runs_once("/role", &first).await;
    steps.assert_runs_once("/step", &first).await;
    eventually("the outbox knows its schema", async || {
        let statement = other_driver.outbox.statement(&event());
        statement.is_ok_and(|statement| statement.sql().contains("public."))
    })
    .await;
}

#[tokio::test]
async fn a_role_needs_no_privileges_on_our_tables_and_is_back_at_the_commit() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    for path in ["/role", "/step"] {
        service.assert_runs_once(path, ROLE).await;
        assert_eq!(
            service.text("SELECT role FROM tenant.commits").await,
            "Tenant A"
        );
    }
}

/// PostgreSQL prefers these two to its own, because their argument types match exactly.
#[tokio::test]
async fn no_function_of_a_tenant_runs_in_our_statements_and_its_search_path_comes_back() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let traps = "
        CREATE FUNCTION tenant.times(numeric, int) RETURNS numeric
            LANGUAGE plpgsql AS $$ BEGIN RAISE 'an operator of the tenant has run'; END $$;
        CREATE OPERATOR tenant.* (LEFTARG = numeric, RIGHTARG = int, FUNCTION = tenant.times);
        CREATE FUNCTION tenant.json_build_array(text, text, text, text, text, text) RETURNS json
            LANGUAGE plpgsql AS $$ BEGIN RAISE 'a function of the tenant has run'; END $$";
    service.pool.execute(traps).await.unwrap();
    let first = format!("{SEARCH_PATH}; {ROLE}");
    for path in ["/role", "/step"] {
        service.assert_runs_once(path, &first).await;
        assert_eq!(
            service.text("SELECT path FROM tenant.commits").await,
            "tenant"
        );
    }
}

#[tokio::test]
async fn our_rows_are_written_with_the_role_that_a_hook_of_the_pool_sets() {
    let server = PostgresServer::start();
    let admin = server.pool(1);
    Service::migrate(&admin).await;
    let roles =
        "CREATE ROLE service; CREATE ROLE login LOGIN NOINHERIT IN ROLE service, \"Tenant A\";
        GRANT USAGE ON SCHEMA public, tenant TO service;
        GRANT ALL ON ALL TABLES IN SCHEMA public, tenant TO service";
    admin.execute(roles).await.unwrap();
    let pool = PgPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async { connection.execute("SET ROLE service").await.map(drop) })
    });
    let pool = pool.connect_lazy(&server.url().replace("postgres@", "login@"));
    let service = Service::start(pool.unwrap(), Outbox::handlers_change_role).await;
    service.assert_runs_once("/role", ROLE).await;
    service.assert_runs_once("/step", ROLE).await;
}

#[tokio::test]
async fn a_cancelled_event_leaves_the_handler_its_own_role() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let message = event();
    for polls in 1.. {
        let mut transaction = service.pool.begin().await.unwrap();
        transaction.execute(ROLE).await.unwrap();
        let has_ended = {
            let mut sent = pin!(service.outbox.publish_message(&mut transaction, &message));
            let mut left = polls;
            std::future::poll_fn(|context| {
                left -= 1;
                match sent.as_mut().poll(context) {
                    Poll::Pending if left > 0 => Poll::Pending,
                    poll => Poll::Ready(poll.is_ready()),
                }
            })
            .await
        };
        let role = sqlx::raw_sql("SELECT current_user::text").fetch_one(&mut *transaction);
        assert_eq!(
            sqlx::Row::get::<String, _>(&role.await.unwrap(), 0),
            "Tenant A"
        );
        transaction.rollback().await.unwrap();
        if has_ended {
            break;
        }
    }
}

#[tokio::test]
async fn an_undeclared_role_is_rolled_back_and_the_log_names_the_cure() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let (log, _guard) = Log::begin();
    let reply = service.send("/plain", "k", ROLE).await;
    assert_eq!(reply.problem(), "urn:idempotency:transaction-failed");
    let cure = "permission denied for schema public. The transaction has changed its role: add `changes_role`";
    assert_eq!(log.with(cure).len(), 1);

    let privileges = "GRANT USAGE ON SCHEMA public TO PUBLIC;
        GRANT ALL ON idempotency_records TO \"Tenant A\";
        ALTER TABLE idempotency_records ENABLE ROW LEVEL SECURITY";
    service.pool.execute(privileges).await.unwrap();
    assert_eq!(service.send("/plain", "k", ROLE).await.status, 500);
    let cure = "row-level security policy for table \"idempotency_records\". The transaction has";
    assert_eq!(log.with(cure).len(), 1);

    let service = Service::start(service.pool, |outbox| outbox).await;
    assert_eq!(service.send("/role", "k", ROLE).await.status, 502);
    assert_eq!(log.with("call `Outbox::handlers_change_role`").len(), 1);
    assert_eq!(service.text("SELECT item FROM tenant.orders").await, "");
    for wrong_advice in ["COMMIT or ROLLBACK", "`migrate`"] {
        assert_eq!(log.with(wrong_advice), [""; 0]);
    }
}

#[tokio::test]
async fn a_commit_that_a_trigger_rejects_is_logged_with_its_reason_and_no_other_advice() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    service
        .pool
        .execute("DROP TABLE tenant.commits")
        .await
        .unwrap();
    for path in ["/plain", "/step"] {
        let (log, _guard) = Log::begin();
        assert_eq!(service.send(path, "k", SEARCH_PATH).await.status, 500);
        assert_eq!(
            log.with("relation \"tenant.commits\" does not exist").len(),
            1
        );
        for wrong_advice in ["COMMIT or ROLLBACK", "`migrate`"] {
            assert_eq!(log.with(wrong_advice), [""; 0]);
        }
    }
}

#[tokio::test]
async fn a_handler_a_step_and_a_message_wait_for_a_slow_deferred_trigger() {
    let (log, _guard) = Log::begin();
    let database = PostgresDatabase::new().await;
    let pool = database.pool(5);
    Service::migrate(&pool).await;
    let slow = "CREATE OR REPLACE FUNCTION tenant.audit() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN PERFORM pg_sleep(12); RETURN NULL; END $$";
    pool.execute(slow).await.unwrap();
    let service = Service::start(pool.clone(), Outbox::handlers_change_role).await;
    let inbox = Inbox::new(pool, "billing").await.unwrap();
    let message = event();
    let (handler, step, processed) = tokio::join!(
        service.send("/plain", "k", ""),
        service.send("/step", "k", ""),
        inbox.process(&message, async |mut tx| order(&mut tx, &service.outbox, "")
            .await),
    );
    handler.assert_fresh(201);
    step.assert_fresh(201);
    assert_eq!(processed.unwrap(), Some(()));
    assert_eq!(
        service.text("SELECT count(*) FROM tenant.orders").await,
        "3"
    );
    assert_eq!(log.with("cannot be reached"), [""; 0]);
}

#[tokio::test]
async fn a_handler_and_a_step_choose_their_isolation_level() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let levels = "SELECT isolation FROM tenant.commits";
    for level in ["read committed", "repeatable read", "serializable"] {
        let path = format!("/{}", level.replace(' ', "_"));
        service.assert_runs_once(&path, SEARCH_PATH).await;
        let without_key = request(&path).body(SEARCH_PATH.into()).unwrap();
        assert_eq!(send(&service.app, without_key).await.status, 201);
        assert_eq!(service.text(levels).await, format!("{level}, {level}"));
    }
    service.assert_runs_once("/step", SERIALIZABLE).await;
    assert_eq!(service.text(levels).await, "serializable");
}

#[tokio::test]
async fn a_message_handler_chooses_its_schema_role_and_isolation_level() {
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let inbox = Inbox::new(service.pool.clone(), "billing").await.unwrap();
    let inbox = inbox.isolation(IsolationLevel::Serializable);
    let (message, first) = (event(), format!("{SEARCH_PATH}; {ROLE}"));
    // A clone is the same inbox, with the same level.
    for (inbox, expected) in [(inbox.clone(), Some(())), (inbox, None)] {
        let processed = inbox.process(&message, async |mut tx| {
            order(&mut tx, &service.outbox, &first).await
        });
        assert_eq!(processed.await.unwrap(), expected);
    }
    let commits = "SELECT role || ' ' || isolation FROM tenant.commits";
    assert_eq!(service.text(commits).await, "Tenant A serializable");
}

/// Preparing a statement adds a round trip, and so does background work. So the cheapest of several
/// requests counts.
async fn round_trips(proxy: &Proxy, service: &Service, path: &str, first: &str) -> usize {
    let mut least = usize::MAX;
    for key in 0..12 {
        let before = proxy.round_trips();
        let key = format!("{key}-{}", first.len());
        service.send(path, &key, first).await.assert_fresh(201);
        least = least.min(proxy.round_trips() - before);
    }
    least
}

#[tokio::test]
async fn only_a_change_of_the_role_costs_round_trips() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    Service::migrate(&pool).await;
    let plain = Service::start(pool.clone(), |outbox| outbox).await;
    let declared = Service::start(pool, Outbox::handlers_change_role).await;
    let cost = async |service, path, first| round_trips(&proxy, service, path, first).await;
    // The handler sends two statements, and its event is a third.
    assert_eq!(cost(&plain, "/plain", SEARCH_PATH).await, 4 + 3);
    assert_eq!(cost(&plain, "/serializable", SEARCH_PATH).await, 4 + 3);
    assert_eq!(cost(&declared, "/role", ROLE).await, 4 + 3 + 2 + 1);
    assert_eq!(cost(&plain, "/step", SEARCH_PATH).await, 6 + 3);
    assert_eq!(cost(&declared, "/step", ROLE).await, 6 + 3 + 1 + 1);
}

/// Returns a role that is no member of any other role, and that may use all tables.
async fn role_of_service(database: &PostgresDatabase) -> String {
    let admin = database.pool(1);
    Service::migrate(&admin).await;
    let role = database.create_role("LOGIN").await;
    let grant = format!(
        "GRANT USAGE ON SCHEMA public, tenant TO {role};
        GRANT ALL ON ALL TABLES IN SCHEMA public, tenant TO {role};
        GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}"
    );
    admin.execute(AssertSqlSafe(grant)).await.unwrap();
    role
}

#[tokio::test]
async fn a_step_of_a_service_without_other_roles_sends_no_statement_about_roles() {
    let database = PostgresDatabase::new().await;
    let role = role_of_service(&database).await;
    let (proxy, pool) = proxied(&database.url_as(&role), 1);
    let service = Service::start(pool, |outbox| outbox).await;
    let cost = round_trips(&proxy, &service, "/step", SEARCH_PATH).await;
    assert_eq!(cost, 5 + 3);
}

#[tokio::test]
async fn a_service_without_other_roles_stores_no_result_of_a_step_that_has_ended_its_transaction() {
    let database = PostgresDatabase::new().await;
    let role = role_of_service(&database).await;
    let pool = PgPool::connect_lazy(&database.url_as(&role)).unwrap();
    let service = Service::start(pool, |outbox| outbox).await;
    for statement in ["COMMIT", "ROLLBACK"] {
        let (log, _guard) = Log::begin();
        let reply = service.send("/step", statement, statement).await;
        assert_eq!(reply.problem(), "urn:idempotency:misconfigured");
        assert_eq!(log.with("COMMIT or ROLLBACK").len(), 1);
        let journals = "SELECT journal_state FROM idempotency_records";
        assert_eq!(service.text(journals).await, "");
    }
}

#[tokio::test]
async fn a_step_runs_once_with_a_role_that_the_service_has_got_after_its_start() {
    let database = PostgresDatabase::new().await;
    let role = role_of_service(&database).await;
    let pool = PgPool::connect_lazy(&database.url_as(&role)).unwrap();
    let service = Service::start(pool, Outbox::handlers_change_role).await;
    let grant = format!("GRANT \"Tenant A\" TO {role}");
    let admin = database.pool(1);
    admin.execute(AssertSqlSafe(grant)).await.unwrap();

    assert_eq!(service.send("/step", "k", ROLE).await.status, 503);
    service.send("/step", "k", ROLE).await.assert_fresh(201);
    assert_eq!(service.text("SELECT item FROM tenant.orders").await, "tea");
    let roles = "SELECT role FROM tenant.commits";
    assert_eq!(service.text(roles).await, "Tenant A");
}

#[tokio::test]
async fn an_rpc_has_its_own_role_and_isolation_level() {
    let (log, _guard) = Log::begin();
    let database = PostgresDatabase::new().await;
    let service = Service::new(&database).await;
    let call = || {
        let (ann, outbox) = (Subject::new("ann"), service.outbox.clone());
        let work = async move |(), mut tx: Tx<Postgres>| order(&mut tx, &outbox, ROLE).await;
        service
            .runtime
            .handle_rpc_in_transaction("Order", &ann, "k", (), work)
    };
    assert!(matches!(call().await, Err(RpcError::TransactionFailed)));
    assert_eq!(log.with("`.changes_role()` on the RPC").len(), 1);

    for _ in 0..2 {
        let level = IsolationLevel::Serializable;
        call().isolation(level).changes_role().await.unwrap();
    }
    let commits = "SELECT role || ' ' || isolation FROM tenant.commits";
    assert_eq!(service.text(commits).await, "Tenant A serializable");
    assert_eq!(
        service.text("SELECT event_type FROM outbox_messages").await,
        "ordered"
    );
}
