//! Handlers that misuse their transaction. Their requests fail, and later requests are not
//! affected.

use crate::{
    on_both,
    order_service::{Database, OrderService},
};

on_both! {
    a_tx_in_a_task_that_continues_is_rolled_back
    a_tx_in_the_body_of_the_response_is_rolled_back
    a_commit_by_the_handler_never_takes_effect_twice
    nothing_is_written_after_the_database_has_aborted_the_transaction
    after_a_rollback_by_the_handler_a_retry_runs
    a_success_after_a_failed_statement_is_not_committed
    a_savepoint_that_never_ends_harms_no_other_request
    nothing_is_committed_after_a_savepoint_was_given_up
    nothing_is_committed_after_a_savepoint_has_failed
}

const FAILED: &str = "urn:idempotency:transaction-failed";

async fn a_tx_in_a_task_that_continues_is_rolled_back(service: OrderService) {
    assert_eq!(service.order("k", "tea", "spawn").await.problem(), FAILED);
    let next = service.order_until_final("k", "milk").await;
    next.assert_fresh(201);
    assert_eq!(
        (service.rows("tea").await, service.rows("late").await),
        (0, 0)
    );
    assert_eq!(service.rows("milk").await, 1);
}

async fn a_tx_in_the_body_of_the_response_is_rolled_back(service: OrderService) {
    assert_eq!(service.order("k", "tea", "stream").await.problem(), FAILED);
    let next = service.order_until_final("k", "milk").await;
    next.assert_fresh(201);
    assert_eq!(service.rows("tea").await, 0);
}

async fn a_commit_by_the_handler_never_takes_effect_twice(service: OrderService) {
    assert_eq!(service.order("k", "tea", "commit").await.problem(), FAILED);
    let again = service.order("k", "tea", "commit").await;
    match service.database {
        Database::Postgres(_) => {
            assert_eq!(again.problem(), "urn:idempotency:outcome-unknown");
            assert_eq!((service.rows("tea").await, service.runs.count()), (1, 1));
        }
        // The commit becomes a rollback.
        Database::Sqlite(_) => {
            assert_eq!(again.problem(), FAILED);
            assert_eq!((service.rows("tea").await, service.runs.count()), (0, 2));
        }
    }
    later_requests_succeed(&service).await;
}

async fn nothing_is_written_after_the_database_has_aborted_the_transaction(service: OrderService) {
    let keyed = service.order("k", "tea", "write_after_abort").await;
    assert_eq!(keyed.problem(), FAILED);
    let keyless = service.order_without_key("tea", "write_after_abort").await;
    assert_eq!(keyless.problem(), FAILED);
    assert_eq!(service.rows("tea").await, 0);
    later_requests_succeed(&service).await;
}

async fn after_a_rollback_by_the_handler_a_retry_runs(service: OrderService) {
    assert_eq!(
        service.order("k", "tea", "roll_back").await.problem(),
        FAILED
    );
    let again = service.order_until_final("k", "milk").await;
    again.assert_fresh(201);
    assert_eq!(service.rows("tea").await, 0);
    later_requests_succeed(&service).await;
}

async fn a_success_after_a_failed_statement_is_not_committed(service: OrderService) {
    let reply = service.order("k", "tea", "swallow").await;
    let keyless = service.order_without_key("tea", "swallow").await;
    match service.database {
        // The whole transaction has failed, although COMMIT reports no error.
        Database::Postgres(_) => {
            assert_eq!(
                (reply.problem(), keyless.problem()),
                (FAILED.to_owned(), FAILED.to_owned())
            );
            assert_eq!(service.rows("tea").await, 0);
        }
        // Only the statement has failed.
        Database::Sqlite(_) => {
            assert_eq!((reply.status.as_u16(), keyless.status.as_u16()), (201, 201));
            assert_eq!(service.rows("tea").await, 2);
        }
    }
    later_requests_succeed(&service).await;
}

async fn a_savepoint_that_never_ends_harms_no_other_request(service: OrderService) {
    let reply = service.order("k", "tea", "forget_savepoint").await;
    assert_eq!(reply.problem(), FAILED);
    assert_eq!(service.rows("tea").await, 0);
    later_requests_succeed(&service).await;
}

async fn nothing_is_committed_after_a_savepoint_was_given_up(service: OrderService) {
    let reply = service.order("k", "tea", "cut_savepoint").await;
    assert_eq!(reply.status, 500);
    let again = service.order_until_final("k", "milk").await;
    again.assert_fresh(201);
    assert_eq!(service.rows("tea").await, 0);
    later_requests_succeed(&service).await;
}

async fn nothing_is_committed_after_a_savepoint_has_failed(service: OrderService) {
    let reply = service.order("k", "tea", "batch").await;
    match service.database {
        // After a failed statement no savepoint can begin.
        Database::Postgres(_) => {
            assert_eq!(
                (reply.problem().as_str(), service.rows("tea").await),
                (FAILED, 0)
            );
        }
        Database::Sqlite(_) => {
            assert_eq!((reply.status.as_u16(), service.rows("tea").await), (201, 5));
        }
    }
    later_requests_succeed(&service).await;
}

/// More requests than the pool has connections.
async fn later_requests_succeed(service: &OrderService) {
    for number in 0..15 {
        let reply = service
            .order(&format!("next-{number}"), "next", "succeed")
            .await;
        reply.assert_fresh(201);
    }
    assert_eq!(service.rows("next").await, 15);
}
