// Tests how the checkout of `workflows.md` handles a rejected charge.

#[tokio::test]
async fn a_400_releases_the_order_only_if_no_earlier_try_can_have_charged() {
    use std::sync::{Arc, Mutex};

    use axum::{Extension, body::Body, http::Request};
    use idempotent_runtime::Settings;
    use tower::ServiceExt;

    // For each try: the answer of the provider, the response to the client, and the order.
    for tries in [
        vec![(400, 402, "not paid")],
        vec![
            (429, 502, "pending"),
            (401, 502, "pending"),
            (400, 402, "not paid"),
        ],
        vec![
            (504, 502, "pending"),
            (400, 502, "pending"),
            (201, 201, "shipped"),
        ],
    ] {
        let next_answer = Arc::new(Mutex::new(StatusCode::OK));
        let answer = Arc::clone(&next_answer);
        let fake = Router::new().fallback(async move || *answer.lock().unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, fake).into_future());

        let store = SqliteStore::connect("sqlite::memory:", "shop")
            .await
            .unwrap();
        let db = store.pool().clone();
        sqlx::raw_sql(SCHEMA).execute(&db).await.unwrap();
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .settings(Settings::default().workflows(|it| it.worker_concurrency(0)))
            .store(store)
            .workflow::<Checkout>(Shop {
                db: db.clone(),
                http,
                api,
            });
        let app = Router::new().route("/", post(checkout));
        let app = app.layer(Extension(runtime.build().unwrap()));

        for (answer, status, state) in tries {
            *next_answer.lock().unwrap() = StatusCode::from_u16(answer).unwrap();
            let request = Request::post("/")
                .header("authorization", "Bearer demo")
                .header("content-type", "application/json")
                .header("idempotency-key", "key")
                .body(Body::from(r#"{"cart":1,"total":500,"card_token":"tok_1"}"#));
            let response = app.clone().oneshot(request.unwrap()).await.unwrap();
            let order = query_scalar("SELECT state FROM orders").fetch_one(&db);
            let order: String = order.await.unwrap();
            assert_eq!((response.status().as_u16(), &*order), (status, state));
        }
    }
}
