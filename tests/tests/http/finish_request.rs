//! Below a `FinishRequestLayer`, middleware runs as long as its handler.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{
    BoxError, Extension, Router,
    body::Body,
    extract::{Request, State},
    http::{Extensions, StatusCode},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{MethodRouter, post},
};
use idempotent_runtime::{
    Caller, ErrorKind, FinishRequestLayer, IdempotencyContext, IdempotencyLayer,
    IdempotencyRuntime, MemoryStore, PostgresStore, SqliteStore, Tx, idempotent,
    store::Store,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{Runs, hang_up, keyed, send, until},
    log::Log,
    postgres::PostgresDatabase,
    process::run_alone,
    sqlite::SqliteFile,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, PgPool, Sqlite};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    select,
    sync::{Mutex as AsyncMutex, Semaphore},
    time::{Instant, sleep},
};
use tower_http::timeout::TimeoutLayer;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);
const CANCELLED: &str = "WARN a request without a client is cancelled";

tokio::task_local!(static TENANT: &'static str);

/// An account with a balance of 100, whose middleware allows one request at a time.
struct Bank {
    balance: AtomicI64,
    lock: AsyncMutex<()>,
    /// The requests that have reached the middleware.
    arrived: Runs,
    /// The withdrawals that have checked the balance.
    checked: Runs,
    /// After its check, a withdrawal waits until the test closes this.
    gate: Semaphore,
    /// The statuses that the middleware has seen.
    seen: Mutex<Vec<u16>>,
    /// How long the middleware works after the handler.
    delay: Duration,
}

impl Bank {
    fn new(delay: Duration) -> Arc<Self> {
        Arc::new(Self {
            balance: AtomicI64::new(100),
            lock: AsyncMutex::default(),
            arrived: Runs::default(),
            checked: Runs::default(),
            gate: Semaphore::new(0),
            seen: Mutex::default(),
            delay,
        })
    }

    async fn withdraw(&self) -> StatusCode {
        if self.balance.load(SeqCst) < 100 {
            return StatusCode::PAYMENT_REQUIRED;
        }
        let _ = self.checked.add();
        drop(self.gate.acquire().await);
        self.balance.fetch_sub(100, SeqCst);
        assert_eq!(TENANT.get(), "north");
        StatusCode::CREATED
    }

    fn is_locked(&self) -> bool {
        self.lock.try_lock().is_err()
    }

    /// The route with the middleware and the layer.
    fn app(self: &Arc<Self>, route: MethodRouter<Arc<Self>>) -> Router {
        Router::new()
            .route("/", route)
            .layer(from_fn_with_state(Arc::clone(self), one_at_a_time))
            .layer(FinishRequestLayer::new())
            .with_state(Arc::clone(self))
    }

    fn runtime(self: &Arc<Self>, store: impl Store) -> IdempotencyRuntime {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store);
        let builder = builder.workflow::<Withdrawal>(Arc::clone(self));
        builder.build().unwrap()
    }
}

async fn one_at_a_time(State(bank): State<Arc<Bank>>, request: Request, next: Next) -> Response {
    let _ = bank.arrived.add();
    let _guard = bank.lock.lock().await;
    let response = TENANT.scope("north", next.run(request)).await;
    sleep(bank.delay).await;
    bank.seen.lock().push(response.status().as_u16());
    response
}

async fn unguarded(State(bank): State<Arc<Bank>>) -> StatusCode {
    bank.withdraw().await
}

#[idempotent]
async fn plain(State(bank): State<Arc<Bank>>) -> StatusCode {
    bank.withdraw().await
}

#[idempotent(transaction)]
async fn in_transaction(State(bank): State<Arc<Bank>>, _tx: Tx<Sqlite>) -> StatusCode {
    bank.withdraw().await
}

#[idempotent(own_transaction)]
async fn in_own_transaction(
    State(bank): State<Arc<Bank>>,
    Extension(pool): Extension<PgPool>,
    context: IdempotencyContext,
) -> Response {
    let status = bank.withdraw().await;
    if !status.is_success() {
        return status.into_response();
    }
    let mut tx = pool.begin().await.unwrap();
    let write = sqlx::query("CREATE TABLE withdrawals ()");
    write.execute(&mut *tx).await.unwrap();
    let record = context.prepare_record(status).unwrap();
    let statement = sqlx::query(AssertSqlSafe(record.sql())).bind(record.value());
    statement.execute(&mut *tx).await.unwrap();
    tx.commit().await.unwrap();
    record.into_response()
}

#[idempotent(workflow)]
async fn with_workflow() -> Withdrawal {
    Withdrawal
}

#[derive(Serialize, Deserialize)]
struct Withdrawal;

impl Workflow for Withdrawal {
    const NAME: &str = "withdrawal";
    type State = Arc<Bank>;
    type Response = StatusCode;

    async fn run(self, bank: &Arc<Bank>, _: &mut Steps) -> Result<StatusCode, BoxError> {
        Ok(bank.withdraw().await)
    }
}

#[derive(Debug, Clone, Copy)]
enum Interruption {
    Disconnect,
    Timeout,
}

const INTERRUPTIONS: [Interruption; 2] = [Interruption::Disconnect, Interruption::Timeout];

/// Interrupts a withdrawal on a socket, and begins another one while the first still runs.
async fn assert_one_withdrawal(
    bank: &Arc<Bank>,
    app: Router,
    how: Interruption,
    key: Option<&str>,
) {
    let dropped = Runs::default();
    let watch = (Arc::clone(bank), dropped.clone(), how);
    let watched = app.clone().layer(from_fn_with_state(watch, interruptible));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tokio::spawn(axum::serve(listener, watched).into_future());

    let header = key.map_or_else(String::new, |key| format!("idempotency-key: {key}\r\n"));
    let request = format!("POST / HTTP/1.1\r\nhost: a\r\n{header}content-length: 0\r\n\r\n");
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(request.as_bytes()).await.unwrap();
    until(|| bank.checked.count() == 1).await;
    if let Interruption::Timeout = how {
        let mut status_line = [0; 12];
        client.read_exact(&mut status_line).await.unwrap();
        assert_eq!(&status_line, b"HTTP/1.1 408");
    }
    drop(client);
    until(|| dropped.count() == 1).await;

    let (second, ()) = tokio::join!(send(&app, keyed("/", "second", "")), async {
        until(|| bank.arrived.count() == 2).await;
        bank.gate.close();
    });
    second.assert_fresh(402);
    assert_eq!(bank.balance.load(SeqCst), 0, "{how:?}");
    assert_eq!(*bank.seen.lock(), [201, 402], "{how:?}");
    if let Some(key) = key {
        send(&app, keyed("/", key, "")).await.assert_replayed(201);
    }
    server.abort();
}

/// Counts the requests that have ended or were dropped. Its timeout ends when the handler has
/// begun.
async fn interruptible(
    State((bank, dropped, how)): State<(Arc<Bank>, Runs, Interruption)>,
    request: Request,
    next: Next,
) -> Response {
    struct CountOnDrop(Runs);
    impl Drop for CountOnDrop {
        fn drop(&mut self) {
            let _ = self.0.add();
        }
    }
    let _count = CountOnDrop(dropped);
    let timeout = async {
        match how {
            Interruption::Disconnect => pending().await,
            Interruption::Timeout => until(|| bank.checked.count() == 1).await,
        }
    };
    select! {
        response = next.run(request) => response,
        () = timeout => StatusCode::REQUEST_TIMEOUT.into_response(),
    }
}

#[tokio::test]
async fn middleware_finishes_around_the_attribute_the_layer_and_a_workflow() {
    for how in INTERRUPTIONS {
        let layered = post(unguarded).layer(IdempotencyLayer::default());
        for route in [post(plain), layered, post(with_workflow)] {
            let bank = Bank::new(Duration::ZERO);
            let runtime = bank.runtime(MemoryStore::new());
            let app = bank.app(route).layer(Extension(runtime));
            assert_one_withdrawal(&bank, app, how, Some("first")).await;
        }
    }
}

#[tokio::test]
async fn middleware_finishes_around_a_transaction_with_and_without_a_key() {
    for how in INTERRUPTIONS {
        for key in [Some("first"), None] {
            let file = SqliteFile::new();
            SqliteStore::migrate(&file.pool()).await.unwrap();
            let bank = Bank::new(Duration::ZERO);
            let runtime = bank.runtime(SqliteStore::new(file.pool(), "bank").await.unwrap());
            let app = bank.app(post(in_transaction)).layer(Extension(runtime));
            assert_one_withdrawal(&bank, app, how, key).await;
        }
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn middleware_finishes_around_an_own_transaction() {
    for how in INTERRUPTIONS {
        let database = PostgresDatabase::new().await;
        let bank = Bank::new(Duration::ZERO);
        let store = PostgresStore::connect(database.url(), "bank").await;
        let app = bank
            .app(post(in_own_transaction))
            .layer(Extension(database.pool(1)))
            .layer(Extension(bank.runtime(store.unwrap())));
        assert_one_withdrawal(&bank, app, how, Some("first")).await;
    }
}

fn in_memory(app: Router) -> (Router, IdempotencyRuntime) {
    let runtime = IdempotencyRuntime::in_memory(Caller::shared());
    (app.layer(Extension(runtime.clone())), runtime)
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_key_is_cancelled() {
    let bank = Bank::new(Duration::ZERO);
    let (app, _) = in_memory(bank.app(post(plain)));
    let request = Request::post("/").body(Body::empty()).unwrap();
    hang_up(&app, request, SECOND).await;
    assert!(!bank.is_locked());
    bank.gate.close();
    sleep(SECOND).await;
    assert_eq!((bank.checked.count(), bank.balance.load(SeqCst)), (1, 100));
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_that_only_waits_is_cancelled() {
    let (first, second) = (Bank::new(Duration::ZERO), Bank::new(Duration::ZERO));
    let (app, runtime) = in_memory(first.app(post(plain)));
    hang_up(&app, keyed("/", "k", ""), SECOND).await;
    let app = second.app(post(plain)).layer(Extension(runtime));
    hang_up(&app, keyed("/", "k", ""), SECOND).await;
    assert_eq!((first.is_locked(), second.is_locked()), (true, false));
}

#[tokio::test(start_paused = true)]
async fn middleware_that_hangs_is_cancelled_30_seconds_after_the_handler() {
    let one: fn(Router) -> Router = |app| app;
    let two = |app: Router| app.layer(FinishRequestLayer::new());
    let with_timeout_between = |app: Router| {
        let timeout = TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, 2 * SECOND);
        app.layer(timeout).layer(FinishRequestLayer::new())
    };
    for layers in [one, two, with_timeout_between] {
        let bank = Bank::new(HOUR);
        let (app, runtime) = in_memory(layers(bank.app(post(plain))));
        let (log, _guard) = Log::begin();
        hang_up(&app, keyed("/", "k", ""), SECOND).await;
        sleep(100 * SECOND).await;
        assert!(bank.is_locked(), "the handler has no timeout");

        bank.gate.close();
        let handler_ended = Instant::now();
        runtime.drain(HOUR).await.unwrap();
        assert_eq!(handler_ended.elapsed(), 30 * SECOND);
        assert!(!bank.is_locked());
        sleep(HOUR).await;
        assert_eq!((log.with(CANCELLED).len(), bank.seen.lock().len()), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_inside_of_the_layer_is_logged_unless_a_second_layer_is_below_it() {
    for (has_second_layer, warnings) in [(false, 1), (true, 0)] {
        let bank = Bank::new(Duration::ZERO);
        let routes = if has_second_layer {
            bank.app(post(plain))
        } else {
            Router::new().route("/", post(plain)).with_state(bank)
        };
        let timeout = TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, SECOND);
        let (app, _) = in_memory(routes.layer(timeout).layer(FinishRequestLayer::new()));
        let (log, _guard) = Log::begin();
        send(&app, keyed("/", "k", "")).await.assert_fresh(408);
        assert_eq!(log.with("is a timeout, move it").len(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn middleware_has_no_timeout_while_its_client_waits() {
    let bank = Bank::new(HOUR);
    bank.gate.close();
    let (app, _) = in_memory(bank.app(post(plain)));
    send(&app, keyed("/", "k", "")).await.assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn the_30_seconds_begin_after_the_last_handler_of_a_batch() {
    #[idempotent]
    async fn work(minutes: String) {
        sleep(Duration::from_mins(minutes.parse().unwrap())).await;
    }
    let batch = async |extensions: Extensions| {
        let router = Router::new().route("/", post(work));
        for minutes in ["0", "5"] {
            let mut request = keyed("/", minutes, minutes);
            *request.extensions_mut() = extensions.clone();
            send(&router, request).await.assert_fresh(200);
        }
    };
    let bank = Bank::new(Duration::ZERO);
    let (app, runtime) = in_memory(bank.app(post(batch)));
    hang_up(&app, keyed("/", "k", ""), SECOND).await;
    runtime.drain(HOUR).await.unwrap();
    assert_eq!(*bank.seen.lock(), [200]);
}

/// The client disconnects after the handler has ended, while the middleware saves its session.
async fn assert_drain_waits(bank: &Bank, app: &Router, runtime: &IdempotencyRuntime) {
    bank.gate.close();
    hang_up(app, keyed("/", "k", ""), SECOND).await;
    let error = runtime.drain(SECOND).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StillRunning);
    runtime.drain(HOUR).await.unwrap();
    assert_eq!(*bank.seen.lock(), [201]);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_the_middleware() {
    let bank = Bank::new(10 * SECOND);
    let (app, runtime) = in_memory(bank.app(post(plain)));
    assert_drain_waits(&bank, &app, &runtime).await;
}

#[test]
fn drain_of_an_installed_runtime_waits_for_the_middleware() {
    drop(run_alone("finish_request::drain_an_installed_runtime", &[]));
}

#[tokio::test(start_paused = true)]
#[ignore = "another test runs it in a process of its own, because it installs a runtime"]
async fn drain_an_installed_runtime() {
    let runtime = IdempotencyRuntime::in_memory(Caller::shared());
    runtime.install().unwrap();
    let bank = Bank::new(10 * SECOND);
    assert_drain_waits(&bank, &bank.app(post(plain)), &runtime).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_the_extensions_does_not_delay_drain() {
    type Copies = Arc<Mutex<Vec<Extensions>>>;
    #[idempotent]
    async fn keep_copy(State(copies): State<Copies>, extensions: Extensions) {
        copies.lock().push(extensions);
        sleep(2 * SECOND).await;
    }
    let copies = Copies::default();
    let app = Router::new()
        .route("/", post(keep_copy))
        .layer(FinishRequestLayer::new())
        .with_state(Arc::clone(&copies));
    let (app, runtime) = in_memory(app);
    send(&app, keyed("/", "a", "")).await.assert_fresh(200);
    hang_up(&app, keyed("/", "b", ""), SECOND).await;
    runtime.drain(2 * SECOND).await.unwrap();
    assert_eq!(copies.lock().len(), 2);
}
