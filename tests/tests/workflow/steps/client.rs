//! The retrying client keeps its intent while a journal is open.

use std::time::Duration;

use axum::Extension;
use idempotent_runtime::{
    MemoryStore, Subject,
    client::{ClientExt as _, Intent, ResponseExt as _, Retry},
    operator::Decision,
    protocol::Protocol,
    workflow::CallSafety,
};
use idempotent_tests::{
    provider::Plan,
    shop::{CUSTOMER, Replica, Shop, checkout::Checkout, close},
};
use serde_json::json;
use tokio::net::TcpListener;

use super::scripts::{charge_then_error, pay_for_cart};

/// The last status, and whether the client may delete its intent.
#[derive(Debug, PartialEq)]
enum End {
    Final(u16),
    NotFinal(u16),
}

/// Pays over a socket.
async fn pay(replica: &Replica, amount: u32) -> End {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/checkout", listener.local_addr().unwrap());
    let app = replica.app.clone().layer(Extension(Subject::new(CUSTOMER)));
    let server = tokio::spawn(axum::serve(listener, app).into_future());
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let order = json!(Checkout::of(amount).order);
    let request = http.post(url).json(&order).build().unwrap();
    let intent = Intent::new(&request).unwrap().keyed("a".parse().unwrap());
    let backoff = Duration::from_millis(2);
    let retry = Retry::new().attempts(2).backoff(backoff, backoff);
    let client = reqwest_middleware::ClientBuilder::new(http)
        .with(retry)
        .build();
    let response = client.send(&intent).await.unwrap();
    server.abort();
    let status = response.status().as_u16();
    if response.is_final() {
        End::Final(status)
    } else {
        End::NotFinal(status)
    }
}

#[tokio::test]
async fn the_client_retries_a_failed_step() {
    let shop = Shop::on(MemoryStore::new());
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(pay(&shop.replica(), 5).await, End::Final(201));
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}

#[tokio::test]
async fn the_client_keeps_its_intent_until_an_unknown_outcome_is_decided() {
    let shop = Shop::on(MemoryStore::new()).with_short_margin();
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call_with("charge", CallSafety::AtMostOnce).await?;
        Ok(201)
    });
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(pay(&replica, 5).await, End::NotFinal(409));
    replica.decide("a", Decision::step_result(json!(5))).await;
    assert_eq!(pay(&replica, 5).await, End::Final(201));
    assert_eq!(shop.provider.calls("charge"), 1);
}

#[tokio::test]
async fn the_client_keeps_its_intent_after_every_response_that_is_not_final() {
    let shop = Shop::on(MemoryStore::new());
    let replica = shop.replica_with(charge_then_error);
    assert_eq!(pay(&replica, 5).await, End::NotFinal(502));
    assert_eq!(pay(&replica, 9).await, End::NotFinal(422));
    assert_eq!(
        pay(&shop.replica_with(pay_for_cart), 5).await,
        End::NotFinal(409)
    );
    assert_eq!(
        pay(&shop.replica_with(async |_| Ok(200)), 5).await,
        End::NotFinal(409)
    );
    replica.decide("a", close()).await;
    assert_eq!(pay(&replica, 5).await, End::Final(410));
}

#[tokio::test]
async fn the_client_keeps_its_intent_with_the_error_bodies_of_a_protocol() {
    let shop =
        Shop::on(MemoryStore::new()).with_builder(|builder| builder.protocol(Protocol::acp()));
    let replica = shop.replica_with(async |mut attempt| {
        attempt.call_with("charge", CallSafety::AtMostOnce).await?;
        Ok(201)
    });
    shop.provider.next("charge", Plan::LoseReply);
    assert!(replica.pay_with("a", 5).await.starts_with("502"));
    assert_eq!(pay(&replica, 5).await, End::NotFinal(409));
    assert_eq!(pay(&replica, 9).await, End::NotFinal(422));
}
