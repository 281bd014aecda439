//! Which responses close a journal, and how long they are replayed.

use std::{convert::Infallible, future::pending, time::Duration};

use axum::{http::StatusCode, middleware::map_response, response::Response, routing::post};
use idempotent_runtime::{
    IdempotencyLayer, Verdict,
    testing::{Fault, Operation},
};
use tokio::time::advance;
use tower_http::{catch_panic::CatchPanicLayer, timeout::TimeoutLayer};

use crate::{
    provider::Plan,
    shop::{Shop, cancel, charge_then_404, unguarded},
};

pub(crate) async fn a_closed_journal_is_replayed_for_a_week_and_then_gets_new_keys(shop: Shop) {
    let shop = shop.with_settings(|settings| settings.retention(Duration::from_hours(1)));
    shop.provider.never_forget_keys();
    let replica = shop.replica();
    assert_eq!(replica.pay().await, "201");
    for _ in 0..6 {
        advance(Duration::from_hours(25)).await;
        assert_eq!(replica.pay().await, "201 replay");
    }
    advance(Duration::from_mins(18 * 60 - 1)).await;
    assert_eq!(replica.pay().await, "201 replay");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
    advance(Duration::from_mins(2)).await;
    assert_eq!(replica.pay().await, "201");
    assert_eq!(
        shop.provider.effects(),
        "charge 5, ship 5, charge 5, ship 5"
    );
}

pub(crate) async fn a_declined_card_closes_the_journal(shop: Shop) {
    let replica = shop.replica();
    shop.provider.next("charge", Plan::Decline);
    assert_eq!(replica.pay().await, "402");
    assert_eq!(replica.pay().await, "402 replay");
    assert_eq!(
        replica.pay_with("k", 9).await,
        "422 key-reused, retry: never"
    );
    assert_eq!(replica.journals().await, []);
}

pub(crate) async fn no_response_is_final_after_an_error(shop: Shop) {
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await.unwrap_err();
        attempt.steps.finish();
        Ok(attempt.amount.try_into().unwrap())
    });
    for status in [200, 402] {
        let key = status.to_string();
        shop.provider.next("charge", Plan::LoseReply);
        assert_eq!(
            replica.pay_with(&key, status).await,
            format!("{status} unfinished")
        );
        assert_eq!(shop.replica().pay_with(&key, status).await, "201");
    }
}

pub(crate) async fn no_response_is_final_before_all_recorded_steps_are_met(shop: Shop) {
    shop.replica().fail_at("ship", Plan::ServerError).await;
    let returns_at_once = shop.replica_with(|_| async { Ok(200) });
    assert_eq!(returns_at_once.pay().await, "200 unfinished");
    let skips_shipment = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        attempt.steps.finish();
        Ok(402)
    });
    assert_eq!(skips_shipment.pay().await, "402 unfinished");
    assert_eq!(shop.replica().pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_404_after_a_charge_is_not_final(shop: Shop) {
    assert_eq!(
        shop.replica_with(charge_then_404).pay().await,
        "404 unfinished"
    );
    assert_eq!(shop.replica().pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_rejection_before_the_first_step_frees_the_key(shop: Shop) {
    assert_eq!(shop.replica_with(|_| async { Ok(404) }).pay().await, "404");
    assert_eq!(shop.replica().pay_with("k", 9).await, "201");
}

pub(crate) async fn the_verdict_can_store_any_response_except_after_an_error(shop: Shop) {
    let shop = shop.with_builder(|builder| builder.verdict(|_| Verdict::Store));
    let replica = shop.replica_with(charge_then_404);
    replica.fail_at("charge", Plan::LoseReply).await;
    assert_eq!(replica.pay().await, "404");
    assert_eq!(replica.pay().await, "404 replay");
}

pub(crate) async fn a_final_response_that_could_not_be_stored_is_stored_later(shop: Shop) {
    let replica = shop.replica();
    replica.link.always(Operation::Complete, Fault::Fail);
    assert_eq!(replica.pay().await, "503 store-unavailable");
    assert_eq!(replica.steps().await, "charge: 5, ship: 5");
    replica.link.heal();
    assert_eq!(shop.replica().pay().await, "201 replay");
}

pub(crate) async fn no_success_is_sent_while_an_operator_can_still_cancel(shop: Shop) {
    let replica = shop.replica();
    replica.link.always(Operation::Complete, Fault::Fail);
    shop.provider.next("ship", Plan::WaitAtGate);
    let payment = replica.pay_until_gate().await;
    let (duplicate, ()) = tokio::join!(biased; replica.pay(), async { shop.provider.gate.open() });
    assert_eq!(payment.await.unwrap(), "503 store-unavailable");
    assert_eq!(duplicate, "409 in-flight");

    replica.link.down(Fault::Fail);
    shop.replica().decide(cancel()).await;
    assert_eq!(replica.pay().await, "409 in-flight");
    replica.link.heal();
    replica.runtime.drain(Duration::from_mins(1)).await.unwrap();
    assert_eq!(replica.pay().await, "410 replay");
    assert_eq!(shop.replica().pay().await, "410 replay");
}

pub(crate) async fn a_panic_that_is_caught_below_the_layer_is_not_final(shop: Shop) {
    let route = post(unguarded)
        .layer::<_, Infallible>(CatchPanicLayer::new())
        .layer(IdempotencyLayer::default().verdict(|_| Verdict::Store));
    let shop = shop.with_route(route);
    let replica = shop.replica_with(|mut attempt| async move {
        attempt.call("charge").await?;
        panic!("the test has planned this panic")
    });
    assert_eq!(replica.pay().await, "500 unfinished");
    assert_eq!(replica.steps().await, "charge: 5");
    assert_eq!(shop.replica().pay().await, "201");
    assert_eq!(shop.provider.effects(), "charge 5, ship 5");
}

pub(crate) async fn a_timeout_between_two_steps_is_never_final(shop: Shop) {
    let layer = IdempotencyLayer::default;
    for (key, layer) in [
        ("default", layer()),
        ("store", layer().verdict(|_| Verdict::Store)),
        (
            "withhold",
            layer().verdict(|response| match response.status {
                StatusCode::REQUEST_TIMEOUT => Verdict::Withhold,
                _ => Verdict::Store,
            }),
        ),
    ] {
        let timeout =
            TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, Duration::from_secs(5));
        let route = post(unguarded).layer::<_, Infallible>(timeout).layer(layer);
        let shop = shop.clone().with_route(route);
        let hangs = shop.replica_with(|mut attempt| async move {
            attempt.call("charge").await?;
            pending().await
        });
        let hangs_after_finish = shop.replica_with(|mut attempt| async move {
            attempt.call("charge").await?;
            attempt.steps.finish();
            pending().await
        });
        for replica in [hangs, hangs_after_finish] {
            assert_eq!(replica.pay_with(key, 5).await, "408 unfinished");
            assert_eq!(replica.steps().await, "charge: 5");
        }
        assert_eq!(shop.replica().pay_with(key, 5).await, "201");
    }
    assert_eq!(shop.provider.effects(), ["charge 5, ship 5"; 3].join(", "));
}

pub(crate) async fn the_verdict_of_a_response_closes_only_a_complete_journal(shop: Shop) {
    let store = map_response(async |response: Response| (Verdict::Store, response.status()));
    let route = post(unguarded)
        .layer::<_, Infallible>(store)
        .layer(IdempotencyLayer::default());
    let shop = shop.with_route(route);
    let replica = shop.replica_with(charge_then_404);
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(replica.pay().await, "502 unfinished");
    let returns_at_once = shop.replica_with(|_| async { Ok(200) });
    assert_eq!(returns_at_once.pay().await, "200 unfinished");
    assert_eq!(replica.pay().await, "404");
    assert_eq!(replica.pay().await, "404 replay");
}
