// Tests the hosted checkout of `payments.md`.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use axum::{
    body::{Body, to_bytes},
    extract::Path,
    http::{HeaderMap, Request},
    routing::get,
};
use idempotent_runtime::{MemoryStore, Settings, operator::JournalFilter, testing::crash_test};
use serde_json::{Value, json};
use sqlx::query_scalar;
use tower::ServiceExt;

const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_hours(1);

#[derive(Default)]
struct Fake {
    /// The status of each session, by its id.
    sessions: Vec<&'static str>,
    reads: usize,
    /// The answer to the next cancel, and the status after it. Later cancels succeed.
    next_cancel: Option<(StatusCode, &'static str)>,
    stored_answers: HashMap<String, StatusCode>,
}

struct Test {
    shop: Shop,
    runtime: IdempotencyRuntime,
    fake: Arc<Mutex<Fake>>,
}

impl Test {
    async fn new(expiry: Duration, worker_interval: Duration) -> Self {
        let fake = Arc::default();
        let api = serve_provider(Arc::clone(&fake)).await;
        let options = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1);
        let db = options.connect("sqlite::memory:").await.unwrap();
        query(SCHEMA).execute(&db).await.unwrap();
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let provider = Provider { http, api };
        let shop = Shop {
            db,
            provider,
            expiry,
        };
        let settings = Settings::default().workflows(|it| it.worker_interval(worker_interval));
        let builder = IdempotencyRuntime::builder(Caller::subject()).settings(settings);
        let runtime = builder.workflow::<Checkout>(shop.clone()).build().unwrap();
        Self {
            shop,
            runtime,
            fake,
        }
    }

    async fn post(&self, user: i64, path: &str, body: Value) -> (u16, String) {
        let request = Request::post(path).header("content-type", "application/json");
        let request = request.extension(User { id: user });
        let request = request.body(Body::from(body.to_string())).unwrap();
        let app = app(self.shop.clone(), self.runtime.clone());
        let (parts, body) = app.oneshot(request).await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        (parts.status.as_u16(), String::from_utf8_lossy(&body).into())
    }

    async fn checkout(&self, user: i64) -> (u16, String) {
        self.post(user, "/checkout", Value::Null).await
    }

    async fn credit(&self) -> i64 {
        let sum = query_scalar("SELECT coalesce(sum(cents), 0) FROM credits WHERE customer = 1");
        sum.fetch_one(&self.shop.db).await.unwrap()
    }

    async fn until_open_workflows(&self, count: usize) {
        let all = JournalFilter::new();
        let open = async || self.runtime.operator().journals(&all).await.unwrap();
        eventually(async || open().await.journals.len() == count).await;
    }
}

/// A new session is `processing`, so that its workflow waits until the test changes this.
async fn serve_provider(fake: Arc<Mutex<Fake>>) -> String {
    type Shared = State<Arc<Mutex<Fake>>>;
    let session = |id: usize, status: &str| {
        Json(json!({ "id": id.to_string(), "url": format!("/pay/{id}"), "status": status }))
    };
    let create = async move |State(fake): Shared| {
        let sessions = &mut fake.lock().unwrap().sessions;
        sessions.push("processing");
        session(sessions.len() - 1, "processing")
    };
    let read = async move |State(fake): Shared, Path(id): Path<usize>| {
        let mut fake = fake.lock().unwrap();
        fake.reads += 1;
        session(id, fake.sessions[id])
    };
    let cancel = async |State(fake): Shared, Path(id): Path<usize>, headers: HeaderMap| {
        let fake = &mut *fake.lock().unwrap();
        let key = headers["idempotency-key"].to_str().unwrap().to_owned();
        *fake.stored_answers.entry(key).or_insert_with(|| {
            let next = fake.next_cancel.take();
            let (answer, status) = next.unwrap_or((StatusCode::OK, "cancelled"));
            fake.sessions[id] = status;
            answer
        })
    };
    let provider = Router::new()
        .route("/sessions", post(create))
        .route("/sessions/{id}", get(read))
        .route("/sessions/{id}/cancel", post(cancel))
        .with_state(fake);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, provider).into_future());
    api
}

async fn eventually(mut is_true: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !is_true().await {
            tokio::time::sleep(SHORT).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_mins(1), waiting);
    waited.await.unwrap();
}

#[tokio::test]
async fn the_webhook_gives_the_credit_without_waiting_for_the_worker() {
    let test = Test::new(LONG, LONG).await;
    assert_eq!(test.checkout(1).await, (200, "/pay/0".into()));
    eventually(async || test.fake.lock().unwrap().reads > 0).await;
    assert_eq!(test.credit().await, 0);

    test.fake.lock().unwrap().sessions[0] = "paid";
    for session in ["not ours", "0", "0"] {
        let event = json!({ "session": session });
        assert_eq!(test.post(0, "/webhook", event).await.0, 200);
    }
    test.until_open_workflows(0).await;
    assert_eq!(test.credit().await, 1000);
}

#[tokio::test]
async fn without_a_webhook_the_credit_follows_what_the_cancel_has_really_done() {
    for (answer, after_cancel, session, credit) in [
        (200, "cancelled", "cancelled", 0),
        (400, "paid", "paid", 1000),
        (409, "paid", "paid", 1000),
        (429, "open", "cancelled", 0),
        (500, "paid", "paid", 1000),
        (500, "expired", "expired", 0),
        (500, "open", "cancelled", 0),
    ] {
        let test = Test::new(SHORT, SHORT).await;
        assert_eq!(test.checkout(1).await.0, 200);
        // A debit outlasts the expiry.
        eventually(async || test.fake.lock().unwrap().reads > 3).await;

        let answer = StatusCode::from_u16(answer).unwrap();
        test.fake.lock().unwrap().next_cancel = Some((answer, after_cancel));
        test.fake.lock().unwrap().sessions[0] = "open";
        test.until_open_workflows(0).await;
        assert_eq!(test.fake.lock().unwrap().sessions, [session]);
        assert_eq!(test.credit().await, credit, "{answer}, {after_cancel}");
    }
}

#[tokio::test]
async fn an_expiry_survives_a_crash_at_any_point() {
    for (answer, after_cancel, credit) in [
        (StatusCode::OK, "cancelled", 0),
        (StatusCode::BAD_REQUEST, "paid", 1000),
    ] {
        let test = Test::new(Duration::ZERO, LONG).await;
        let set_up = async || {
            let delete = query("DELETE FROM credits");
            delete.execute(&test.shop.db).await.unwrap();
            *test.fake.lock().unwrap() = Fake {
                sessions: vec!["open"],
                next_cancel: Some((answer, after_cancel)),
                ..Fake::default()
            };
            let checkout = Checkout {
                session: "0".into(),
                customer: 1,
                cents: 1000,
            };
            (MemoryStore::new(), test.shop.clone(), checkout)
        };
        crash_test(set_up, async |_: &Shop, response| {
            assert_eq!(test.credit().await, response.map_or(0, |_| credit));
        })
        .await;
    }
}
