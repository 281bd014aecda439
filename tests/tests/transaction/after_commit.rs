//! The hooks of `Tx::after_commit`, in handlers and consumers. The pool has one connection.

use std::{any::Any, sync::Arc, time::Duration};

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings, Tx, Verdict, idempotent,
    messages::{Inbox, Message},
    store::SqlStore,
};
use idempotent_tests::{
    database::Backend,
    databases,
    http::{self, Reply, keyed, send, until},
    log::Log,
    postgres::{PostgresDatabase, proxied},
    proxy::Then,
    store::HOUR,
};
use parking_lot::Mutex;
use sqlx::{Pool, pool::PoolOptions};
use tokio::{select, sync::Notify, time::sleep};

databases! {
    hooks_run_in_order_before_the_response,
    a_hook_finds_the_committed_row_through_the_pool,
    no_hook_runs_for_a_replay_or_after_a_rollback,
    a_hook_that_panics_stops_neither_the_response_nor_the_next_hook,
    a_hook_that_hangs_delays_only_the_drain,
    a_disconnect_cancels_no_hook_and_a_retry_does_not_wait_for_it,
    the_hooks_of_a_message_run_once_and_only_after_a_commit,
}

const WITH_AND_WITHOUT_KEY: [Option<&str>; 2] = [Some("k"), None];

struct Shop<DB: Backend> {
    pool: Pool<DB>,
    /// What the hooks have done.
    events: Mutex<Vec<String>>,
    gate: Notify,
}

impl<DB: Backend> Shop<DB> {
    /// Inserts a row, and adds a hook for each word.
    async fn order(self: &Arc<Self>, tx: &mut Tx<DB>, hooks: &str) {
        let insert = "INSERT INTO orders VALUES ('tea')";
        DB::strings(tx, insert.into()).await.unwrap();
        for hook in hooks.split(' ') {
            tx.after_commit(Arc::clone(self).hook(hook.to_owned()));
        }
    }

    async fn hook(self: Arc<Self>, mut event: String) {
        match &*event {
            "slow" => sleep(Duration::from_millis(20)).await,
            "hang" => self.gate.notified().await,
            "panic" => panic!("the test has planned this panic"),
            "count" => event = self.rows().await.to_string(),
            _ => {}
        }
        self.events.lock().push(event);
    }

    async fn rows(&self) -> usize {
        let mut connection = self.pool.acquire().await.unwrap();
        let rows = DB::strings(&mut connection, "SELECT item FROM orders".into());
        rows.await.unwrap().len()
    }

    fn take_events(&self) -> String {
        self.events.lock().split_off(0).join(" ")
    }
}

#[idempotent(transaction)]
async fn order<DB: Backend>(
    State(shop): State<Arc<Shop<DB>>>,
    mut tx: Tx<DB>,
    hooks: String,
) -> (Option<Verdict>, StatusCode) {
    shop.order(&mut tx, &hooks).await;
    match &*hooks {
        "rejected" => return (None, StatusCode::GONE),
        "unknown" => return (Some(Verdict::OutcomeUnknown), StatusCode::BAD_GATEWAY),
        "ended" => drop(DB::strings(&mut tx, "ROLLBACK".into()).await),
        _ => {}
    }
    (None, StatusCode::CREATED)
}

struct Database<DB: Backend> {
    shop: Arc<Shop<DB>>,
    runtime: IdempotencyRuntime,
    app: Router,
    _server: Box<dyn Any>,
}

impl<DB: Backend> Database<DB> {
    async fn new() -> Self {
        let (options, server) = DB::start().await;
        let pool = PoolOptions::new().max_connections(1);
        Self::on(pool.connect_lazy_with(options), server).await
    }

    async fn on(pool: Pool<DB>, server: Box<dyn Any>) -> Self {
        SqlStore::migrate(&pool).await.unwrap();
        Inbox::migrate(&pool).await.unwrap();
        DB::script(&pool, "CREATE TABLE orders (item TEXT)".into())
            .await
            .unwrap();
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(Settings::default().wait(Duration::ZERO))
            .store(SqlStore::new(pool.clone(), "shop").await.unwrap())
            .build()
            .unwrap();
        let shop = Arc::new(Shop {
            pool,
            events: Mutex::default(),
            gate: Notify::new(),
        });
        let app = Router::new()
            .route("/", post(order::<DB>))
            .with_state(Arc::clone(&shop))
            .layer(Extension(runtime.clone()));
        Self {
            shop,
            runtime,
            app,
            _server: server,
        }
    }

    async fn order(&self, key: Option<&str>, hooks: &'static str) -> Reply {
        let request = match key {
            Some(key) => keyed("/", key, hooks),
            None => http::post("/").body(hooks.into()).unwrap(),
        };
        send(&self.app, request).await
    }

    async fn events_after_drain(&self) -> String {
        self.runtime.drain(HOUR).await.unwrap();
        self.shop.take_events()
    }
}

async fn hooks_run_in_order_before_the_response<DB: Backend>(database: Database<DB>) {
    for key in WITH_AND_WITHOUT_KEY {
        database.order(key, "slow fast").await.assert_fresh(201);
        assert_eq!(database.shop.take_events(), "slow fast");
    }
    // An unknown outcome commits too.
    database.order(Some("u"), "unknown").await.assert_fresh(502);
    assert_eq!(database.shop.take_events(), "unknown");
}

async fn a_hook_finds_the_committed_row_through_the_pool<DB: Backend>(database: Database<DB>) {
    for (key, rows) in WITH_AND_WITHOUT_KEY.into_iter().zip(["1", "2"]) {
        database.order(key, "count").await.assert_fresh(201);
        assert_eq!(database.events_after_drain().await, rows);
    }
}

async fn no_hook_runs_for_a_replay_or_after_a_rollback<DB: Backend>(database: Database<DB>) {
    for key in WITH_AND_WITHOUT_KEY {
        database.order(key, "rejected").await.assert_fresh(410);
        database.order(key, "ended").await.assert_fresh(500);
        assert_eq!(database.events_after_drain().await, "");
    }
    database.order(Some("k"), "once").await.assert_fresh(201);
    database.order(Some("k"), "once").await.assert_replayed(201);
    assert_eq!(database.events_after_drain().await, "once");
}

async fn a_hook_that_panics_stops_neither_the_response_nor_the_next_hook<DB: Backend>(
    database: Database<DB>,
) {
    let (log, _guard) = Log::begin();
    for key in WITH_AND_WITHOUT_KEY {
        database.order(key, "panic next").await.assert_fresh(201);
        assert_eq!(database.events_after_drain().await, "next");
    }
    assert_eq!(log.with("hook has panicked: the test has").len(), 2);
}

async fn a_hook_that_hangs_delays_only_the_drain<DB: Backend>(database: Database<DB>) {
    let (log, _guard) = Log::begin();
    for key in WITH_AND_WITHOUT_KEY {
        database.order(key, "hang next").await.assert_fresh(201);
        database
            .runtime
            .drain(Duration::from_millis(10))
            .await
            .unwrap_err();
        database.shop.gate.notify_one();
        assert_eq!(database.events_after_drain().await, "hang next");
    }
    assert_eq!(log.with("hooks take longer than 1s").len(), 2);
}

async fn a_disconnect_cancels_no_hook_and_a_retry_does_not_wait_for_it<DB: Backend>(
    database: Database<DB>,
) {
    for key in WITH_AND_WITHOUT_KEY {
        select! {
            biased;
            () = until(|| database.shop.take_events() == "first") => {}
            reply = database.order(key, "first hang") => panic!("the client leaves before {reply:?}"),
        }
        assert_eq!(database.runtime.in_flight(), 0);
        database
            .order(Some("k"), "first hang")
            .await
            .assert_replayed(201);
        database.shop.gate.notify_one();
        assert_eq!(database.events_after_drain().await, "hang");
    }
}

async fn the_hooks_of_a_message_run_once_and_only_after_a_commit<DB: Backend>(
    database: Database<DB>,
) {
    let shop = &database.shop;
    let inbox = Inbox::new(shop.pool.clone(), "billing").await.unwrap();
    let message = |id| Message::new(id, "order.placed", "{}");
    let deliver = async |outcome: Result<(), &'static str>| {
        let handler = async |mut tx| {
            shop.order(&mut tx, "slow").await;
            outcome
        };
        let processed = inbox.process(&message("one"), handler).await;
        (processed.ok(), shop.take_events())
    };
    assert_eq!(deliver(Err("sold out")).await, (None, String::new()));
    assert_eq!(deliver(Ok(())).await, (Some(Some(())), "slow".into()));
    assert_eq!(deliver(Ok(())).await, (Some(None), String::new()));

    let mut begun = inbox.try_begin(&message("two")).await.unwrap().unwrap();
    shop.order(&mut begun.tx, "panic count").await;
    assert_eq!(begun.complete().await, Ok(()));
    until(|| shop.take_events() == "2").await;
}

#[tokio::test]
#[cfg(feature = "servers")]
async fn no_hook_runs_if_the_reply_to_the_commit_is_lost() {
    let server = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(server.url(), 1);
    let database = Database::on(pool, Box::new(server)).await;
    for (key, status) in WITH_AND_WITHOUT_KEY.into_iter().zip([503, 500]) {
        proxy.lose_reply_to(b"COMMIT", Then::Close);
        database.order(key, "lost").await.assert_fresh(status);
    }
    database.order(Some("k"), "lost").await.assert_replayed(201);
    assert_eq!(database.shop.rows().await, 2);
    assert_eq!(database.events_after_drain().await, "");
}
