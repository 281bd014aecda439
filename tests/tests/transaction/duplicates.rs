//! Many requests at the same time.

use axum::Router;
use futures_util::future::join_all;
use idempotent_tests::http::{
    Outcome::{Fresh, Replayed},
    Reply, send,
};

use crate::{
    on_both,
    order_service::{OrderService, order},
};

on_both! {
    duplicates_in_one_process_run_once
    duplicates_in_two_processes_run_once
    another_body_is_rejected_while_the_first_request_is_running
    requests_with_other_keys_all_succeed
}

async fn assert_one_runs_and_the_others_replay(apps: &[Router], count: usize) {
    let replies: Vec<Reply> = join_all((0..count).map(|number| {
        let app = apps[number % apps.len()].clone();
        async move { send(&app, order("k", "tea", "succeed", 300)).await }
    }))
    .await;
    let of = |outcome| {
        replies
            .iter()
            .filter(|reply| reply.outcome() == outcome)
            .count()
    };
    assert_eq!(of(Fresh(201)), 1);
    assert_eq!(of(Replayed(201)), count - 1);
}

async fn duplicates_in_one_process_run_once(service: OrderService) {
    assert_one_runs_and_the_others_replay(std::slice::from_ref(&service.app), 50).await;
    assert_eq!((service.rows("tea").await, service.runs.count()), (1, 1));
}

async fn duplicates_in_two_processes_run_once(service: OrderService) {
    let apps = [service.app.clone(), service.other_process().await];
    assert_one_runs_and_the_others_replay(&apps, 50).await;
    assert_eq!((service.rows("tea").await, service.runs.count()), (1, 1));
}

async fn another_body_is_rejected_while_the_first_request_is_running(service: OrderService) {
    let first = tokio::task::spawn({
        let app = service.app.clone();
        async move { send(&app, order("k", "tea", "succeed", 1_000)).await }
    });
    idempotent_tests::http::until(|| service.runs.count() == 1).await;
    let other = service.order("k", "milk", "succeed").await;
    assert_eq!(other.problem(), "urn:idempotency:key-reused");
    assert!(
        !first.is_finished(),
        "the rejection did not wait for the first request"
    );
    first.await.unwrap().assert_fresh(201);
}

async fn requests_with_other_keys_all_succeed(service: OrderService) {
    let replies = join_all((0..30).map(|number| {
        let (app, key) = (service.app.clone(), format!("k{number}"));
        async move { send(&app, order(&key, "tea", "succeed", 200)).await }
    }))
    .await;
    assert!(replies.iter().all(|reply| reply.outcome() == Fresh(201)));
    assert_eq!(service.rows("tea").await, 30);
}
