//! A handler loses its claim before it executes its statement.

use axum::http::StatusCode;
use idempotent_runtime::Verdict;
use idempotent_tests::log::Log;

use crate::shop::{
    Attempt, Outcome, Pause, Paused, Shop, created, execute, pause_before_commit,
    pause_before_statement,
};

/// PostgreSQL answers the `COMMIT` of an aborted transaction without an error.
async fn ignore_the_error(attempt: Attempt, pause: Pause) -> Outcome {
    let (mut tx, id) = attempt.insert().await?;
    pause.here().await;
    let record = attempt.context.prepare_record(created(id))?;
    execute(&mut tx, &record).await.unwrap_err();
    tx.commit().await?;
    Ok(record)
}

#[tokio::test]
async fn both_clients_get_the_response_of_the_retry_that_has_committed() {
    let (log, _guard) = Log::begin();
    for ignores_the_error in [false, true] {
        let shop = Shop::new().await;
        let first = if ignores_the_error {
            Paused::start(&shop, ignore_the_error).await
        } else {
            Paused::start(&shop, pause_before_statement).await
        };
        shop.expire_claims().await;
        shop.good_replica().await.order().await.assert_fresh(201);
        let first = first.finish().await;
        first.assert_replayed(201);
        assert_eq!(first.text(), "2");
        assert_eq!(shop.order_ids().await, [2]);
    }
    assert_eq!(log.with("ERROR"), [""; 0]);
}

#[tokio::test]
async fn a_success_after_a_lost_claim_gives_a_503_and_leaves_the_claim_of_the_retry() {
    let shop = Shop::new().await;
    let first = Paused::start(&shop, ignore_the_error).await;
    shop.expire_claims().await;
    let retry = Paused::start(&shop, pause_before_statement).await;
    first.finish().await.assert_fresh(503);
    let retry = retry.finish().await;
    retry.assert_fresh(201);
    assert_eq!(retry.text(), "2");
    assert_eq!(shop.order_ids().await, [2]);
}

#[tokio::test]
async fn an_error_with_a_verdict_leaves_the_claim_of_the_retry() {
    for verdict in [Verdict::Store, Verdict::OutcomeUnknown] {
        let shop = Shop::new().await;
        let first = Paused::start(&shop, move |attempt, pause| async move {
            pause_before_statement(attempt, pause).await.unwrap_err();
            Ok((StatusCode::GATEWAY_TIMEOUT, verdict, ()))
        });
        let first = first.await;
        shop.expire_claims().await;
        let retry = Paused::start(&shop, pause_before_statement).await;
        first.finish().await.assert_fresh(503);
        retry.finish().await.assert_fresh(201);
    }
}

#[tokio::test]
async fn a_success_after_the_claim_was_purged_gives_a_503_and_the_retry_runs() {
    let shop = Shop::new().await;
    let first = Paused::start(&shop, ignore_the_error).await;
    shop.execute("DELETE FROM idempotency_records").await;
    first.finish().await.assert_fresh(503);
    shop.good_replica().await.order().await.assert_fresh(201);
    assert_eq!(shop.order_ids().await, [2]);
}

#[tokio::test]
async fn the_response_for_another_payload_is_never_sent() {
    let shop = Shop::new().await;
    let first = Paused::start(&shop, ignore_the_error).await;
    shop.expire_claims().await;
    let other = shop.good_replica().await;
    other.send("k", "coffee").await.assert_fresh(201);
    first.finish().await.assert_fresh(503);
    other.order().await.assert_fresh(422);
    assert_eq!(shop.order_ids().await, [2]);
}

#[tokio::test]
async fn a_late_statement_fails_after_the_open_statement_of_the_retry_has_committed() {
    let shop = Shop::new().await;
    let first = Paused::start(&shop, pause_before_statement).await;
    shop.expire_claims().await;
    let retry = Paused::start(&shop, pause_before_commit).await;
    let (first, retry) = tokio::join!(first.finish(), retry.finish());
    assert_eq!([first.text(), retry.text()], ["2", "2"]);
    assert_eq!(shop.order_ids().await, [2]);
}

#[tokio::test]
async fn an_expired_claim_that_nobody_has_taken_still_becomes_the_record() {
    let shop = Shop::new().await;
    let first = Paused::start(&shop, pause_before_statement).await;
    shop.expire_claims().await;
    first.finish().await.assert_fresh(201);
    shop.good_replica().await.order().await.assert_replayed(201);
}

#[tokio::test]
async fn without_a_statement_only_an_unknown_outcome_stops_the_retry() {
    for (verdict, first_status, orders) in
        [(Verdict::Store, 503, 1), (Verdict::OutcomeUnknown, 402, 0)]
    {
        let shop = Shop::new().await;
        let first = Paused::start(&shop, move |_, pause: Pause| async move {
            pause.here().await;
            Ok((StatusCode::PAYMENT_REQUIRED, verdict, ()))
        });
        let first = first.await;
        shop.expire_claims().await;
        let retry = Paused::start(&shop, pause_before_statement).await;
        first.finish().await.assert_fresh(first_status);
        assert_eq!(retry.finish().await.status == 201, orders == 1);
        assert_eq!(shop.order_ids().await.len(), orders);
    }
}

#[tokio::test]
async fn a_commit_without_its_statement_blocks_the_key_for_a_week_even_after_the_lease() {
    let shop = Shop::new().await;
    let first = Paused::start(&shop, async |attempt: Attempt, pause: Pause| {
        let (tx, id) = attempt.insert().await?;
        let record = attempt.context.prepare_record(created(id))?;
        tx.commit().await?;
        pause.here().await;
        Ok(record)
    });
    let first = first.await;
    shop.expire_claims().await;
    first.finish().await.assert_fresh(500);
    shop.execute("UPDATE idempotency_records SET expires_at = expires_at - interval '6 days'")
        .await;
    let retry = shop.good_replica().await.order().await;
    assert_eq!(retry.problem(), "urn:idempotency:outcome-unknown");
}
