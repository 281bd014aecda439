// Tests the reservation of `payments.md`.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::Path,
    http::{Request, StatusCode},
    routing::post,
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, KeyLifetime::NotNeeded, MemoryStore, Steps, Workflow,
    idempotent, testing::crash_test,
};
use serde::{Deserialize, Serialize};
use sqlx::{SqlitePool, query, query_as, sqlite::SqlitePoolOptions};
use tower::ServiceExt;

#[derive(Clone)]
struct User {
    id: i64,
}

#[derive(Clone)]
struct Shop {
    db: SqlitePool,
    provider: Arc<Provider>,
}

#[derive(Serialize)]
struct NewSession {
    cents: i64,
    metadata: String,
}

#[derive(Serialize, Deserialize)]
struct Session {
    url: String,
}

struct Provider {
    can_create: bool,
    /// `None` while the customer can still pay.
    is_paid: Mutex<Option<bool>>,
}

impl Provider {
    async fn create(&self, _key: String, body: &NewSession) -> io::Result<Option<Session>> {
        let url = format!("/pay/{}", body.cents);
        Ok(self.can_create.then_some(Session { url }))
    }
}

/// `hosted.rs` tests the whole function.
async fn settle(
    steps: &mut Steps,
    provider: &Provider,
    session: &Session,
    patience: Duration,
) -> Result<bool, BoxError> {
    let check = async |_| io::Result::Ok(*provider.is_paid.lock().unwrap());
    let wait = steps.wait("payment", patience, check);
    let pending = (StatusCode::ACCEPTED, session.url.clone());
    Ok(wait.meanwhile(pending).await?)
}

async fn shop_with_seat(can_create: bool, is_paid: Option<bool>) -> Shop {
    let options = SqlitePoolOptions::new().max_connections(1);
    let db = options.connect("sqlite::memory:").await.unwrap();
    let seats = "CREATE TABLE seats (id INTEGER, cents INTEGER); INSERT INTO seats VALUES (1, 500)";
    for sql in [seats, HOLDS] {
        query(sql).execute(&db).await.unwrap();
    }
    let provider = Arc::new(Provider {
        can_create,
        is_paid: Mutex::new(is_paid),
    });
    Shop { db, provider }
}

/// Returns whether the seat is taken, and who has bought it.
async fn seat(shop: &Shop) -> (bool, Option<i64>) {
    let seat = query_as("SELECT count(*) > 0, max(buyer) FROM holds WHERE is_active");
    seat.fetch_one(&shop.db).await.unwrap()
}

#[tokio::test]
async fn a_booking_survives_a_crash_at_any_point() {
    for (can_create, is_paid, expected) in [
        (true, true, (true, Some(7))),
        (true, false, (false, None)),
        (false, true, (false, None)),
    ] {
        let set_up = async || {
            let shop = shop_with_seat(can_create, Some(is_paid)).await;
            let (seat, customer) = (1, 7);
            (MemoryStore::new(), shop, Booking { seat, customer })
        };
        crash_test(set_up, async |shop: &Shop, response| {
            assert_eq!(
                seat(shop).await,
                response.map_or((false, None), |_| expected)
            );
        })
        .await;
    }
}

#[tokio::test]
async fn only_the_customer_who_holds_the_seat_gets_a_url() {
    let shop = shop_with_seat(true, None).await;
    let builder = IdempotencyRuntime::builder(Caller::subject());
    let runtime = builder.workflow::<Booking>(shop.clone()).build().unwrap();
    let app = Router::new().route("/{seat}", post(book));
    let app = app.layer(Extension(runtime));
    let send = async |id| {
        let request = Request::post("/1").header("idempotency-key", "booking-1");
        let request = request.extension(User { id }).body(Body::empty());
        let response = app.clone().oneshot(request.unwrap()).await.unwrap();
        let status = response.status().as_u16();
        (status, to_bytes(response.into_body(), 1000).await.unwrap())
    };
    for _ in 0..2 {
        assert_eq!(send(7).await, (202, "/pay/500".into()));
    }
    assert_eq!(send(8).await, (409, "".into()));

    *shop.provider.is_paid.lock().unwrap() = Some(true);
    assert_eq!(send(7).await.0, 201);
    assert_eq!(seat(&shop).await, (true, Some(7)));
}

#[tokio::test]
async fn a_late_try_of_a_reservation_takes_no_seat() {
    let shop = shop_with_seat(true, None).await;
    let try_as = async |key: &str| reserve(&shop.db, key.to_owned(), 1).await.unwrap();
    assert_eq!(try_as("released").await, Some(("released".to_owned(), 500)));
    assert_eq!(try_as("rejected").await, None);
    let release = query("UPDATE holds SET is_active = FALSE");
    release.execute(&shop.db).await.unwrap();

    assert_eq!(try_as("released").await, None);
    assert_eq!(try_as("rejected").await, None);
    assert!(try_as("new").await.is_some());
}
