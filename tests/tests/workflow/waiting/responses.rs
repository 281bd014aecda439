//! What a client gets while its workflow waits.

use axum::{
    Extension,
    http::{StatusCode, header},
};
use futures_util::future::join_all;
use idempotent_runtime::{
    MemoryStore, Subject,
    client::{ClientExt as _, Intent, ResponseExt as _, Retry},
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    log::Log,
    provider::Plan,
    shop::{
        CUSTOMER, Replica, Shop,
        checkout::SHIPPED,
        payment,
        pending::{EXPIRY, PAID_AND_SHIPPED},
        waiting::settle,
    },
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const UNFINISHED: &str = "x-idempotent-unfinished";
const PAYMENT_PAGE: &str = "https://provider.example/pay";

async fn reply(replica: &Replica, order: &str) -> Reply {
    let mut request = payment(order);
    request.extensions_mut().insert(Subject::new(CUSTOMER));
    send(&replica.app, request).await
}

pub(crate) async fn a_retry_gets_a_202_until_the_wait_has_ended(shop: Shop) {
    let shop = shop.waiting();
    let replicas = [shop.front(), shop.front()];
    for (earlier_checks, replica) in replicas.iter().enumerate() {
        let pending = reply(replica, "a").await;
        pending.assert_fresh(202);
        assert_eq!(pending.headers[UNFINISHED], "true");
        assert_eq!(pending.headers[header::CONTENT_TYPE], "application/json");
        let body: Value = serde_json::from_slice(&pending.body).unwrap();
        assert_eq!(body, json!({"status": "pending", "reference": "a"}));
        assert_eq!(shop.checks(), earlier_checks + 1);
        replica.webhook("a").await;
    }

    shop.provider.customer("pay", "a").await;
    let shipped = reply(&replicas[0], "a").await;
    shipped.assert_fresh(SHIPPED);
    let replay = reply(&replicas[1], "a").await;
    replay.assert_replayed(SHIPPED);
    assert!(!shipped.headers.contains_key(UNFINISHED) && !replay.headers.contains_key(UNFINISHED));
    assert_eq!((shop.handler_runs(), shop.checks()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn the_pending_response_is_also_sent_after_an_error_and_is_not_stored() {
    let shop = Shop::paused().with_script(async |mut attempt| {
        let checks = attempt.provider.calls("check").to_string();
        let page = (StatusCode::OK, [(header::LOCATION, PAYMENT_PAGE)], checks);
        attempt.payment(EXPIRY).pending_response(page).await?;
        Ok(SHIPPED)
    });
    let front = shop.front();
    for (checks, plan) in [Plan::Succeed, Plan::LoseReply, Plan::Hang]
        .into_iter()
        .enumerate()
    {
        shop.provider.next("check", plan);
        let pending = reply(&front, "a").await;
        pending.assert_fresh(200);
        assert_eq!(pending.headers[header::LOCATION], PAYMENT_PAGE);
        assert_eq!(pending.headers[UNFINISHED], "true");
        assert_eq!(pending.text(), checks.to_string());
        front.webhook("a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_pending_response_is_never_marked_as_a_replay() {
    let shop = Shop::paused().with_script(async |mut attempt| {
        let page = [("x-idempotent-replay", "true")];
        attempt.payment(EXPIRY).pending_response(page).await?;
        Ok(SHIPPED)
    });
    reply(&shop.front(), "a").await.assert_fresh(200);
}

#[tokio::test(start_paused = true)]
async fn a_pending_response_that_is_no_2xx_is_a_500_and_the_wait_goes_on() {
    let (log, _guard) = Log::begin();
    let shop = Shop::paused().with_script(async |mut attempt| {
        let payment = attempt.payment(EXPIRY);
        payment.pending_response(StatusCode::SEE_OTHER).await?;
        Ok(SHIPPED)
    });
    let replica = shop.worker();
    let rejected = reply(&replica, "a").await;
    rejected.assert_fresh(500);
    assert_eq!(rejected.headers[UNFINISHED], "true");
    let advice = log.with("`pending_response`");
    assert!(advice[0].starts_with("ERROR"), "{advice:?}");

    shop.provider.customer("pay", "a").await;
    assert_eq!(replica.finished("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_retry_gets_the_usual_problems() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;

    let mut different = keyed("/checkout", "a", r#""b""#);
    different.extensions_mut().insert(Subject::new(CUSTOMER));
    send(&front.app, different).await.assert_fresh(422);
    assert_eq!(shop.checks(), 1);

    // The attempt does not reach the wait.
    front.fail_at("start", "a", Plan::LoseReply).await;
    // The wait has its result.
    shop.provider.customer("pay", "a").await;
    front.webhook("a").await;
    front.fail_at("paid", "a", Plan::LoseReply).await;
    assert_eq!(front.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn concurrent_retries_all_get_a_202() {
    let shop = Shop::paused();
    let replicas = [shop.front(), shop.front()];
    let first = replicas[0].pay_until("check", "a", Plan::WaitAtGate).await;
    let retries = replicas.iter().cycle().take(6).map(|it| it.pay("a"));
    let retries = tokio::spawn(join_all(retries));
    settle().await;
    assert_eq!(shop.checks(), 1);
    shop.provider.open_gate();
    assert_eq!(first.await.unwrap(), "202 unfinished");
    assert_eq!(retries.await.unwrap(), ["202 unfinished"; 6]);
}

#[tokio::test]
async fn the_retrying_client_returns_the_202_and_keeps_its_intent() {
    let shop = Shop::on(MemoryStore::new()).waiting();
    let front = shop.front();
    let app = front.app.clone().layer(Extension(Subject::new(CUSTOMER)));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/checkout", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, app).into_future());
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let intent = Intent::new(&http.post(url).json("a").build().unwrap()).unwrap();
    let client = reqwest_middleware::ClientBuilder::new(http)
        .with(Retry::new())
        .build();

    let pending = client.send(&intent).await.unwrap();
    assert_eq!((pending.status().as_u16(), pending.attempts()), (202, 1));
    assert!(!pending.is_final() && !pending.is_replay());
    assert_eq!(pending.json::<Value>().await.unwrap()["reference"], "a");

    shop.provider.customer("pay", "a").await;
    front
        .wake(&format!("request:{}", front.only_journal().await.id))
        .await;
    let shipped = client.send(&intent).await.unwrap();
    assert_eq!(shipped.status(), SHIPPED);
    assert!(shipped.is_final());
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}
