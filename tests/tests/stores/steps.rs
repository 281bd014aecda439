//! The steps of a handler are not repeated once they have succeeded.

use std::{
    collections::VecDeque,
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Extension, Json, Router,
    http::{StatusCode, response::Parts},
    response::IntoResponse,
    routing::post,
};
use idempotent_runtime::{
    IdempotencyContext, KeyState, Resolution, StepError, Verdict, idempotent,
};
use idempotent_tests::{
    http::{Reply, keyed, post as unkeyed, send},
    service::{Replica, Service},
};
use tokio::time::timeout;

/// A payment provider.
#[derive(Clone, Default)]
struct Provider {
    /// What each call was for, and its key.
    calls: Arc<Mutex<Vec<(&'static str, String)>>>,
    /// The errors of the next calls. An empty text is a success.
    errors: Arc<Mutex<VecDeque<&'static str>>>,
}

impl Provider {
    fn failing(errors: &[&'static str]) -> Self {
        Self {
            errors: Arc::new(Mutex::new(errors.iter().copied().collect())),
            ..Self::default()
        }
    }

    async fn call(&self, what: &'static str, key: String) -> Result<usize, &'static str> {
        let mut calls = self.calls.lock().unwrap();
        calls.push((what, key));
        match self.errors.lock().unwrap().pop_front() {
            None | Some("") => Ok(calls.len()),
            Some(error) => Err(error),
        }
    }

    /// The keys of all calls for this.
    fn keys(&self, what: &str) -> Vec<String> {
        let calls = self.calls.lock().unwrap();
        calls
            .iter()
            .filter(|call| call.0 == what)
            .map(|call| call.1.clone())
            .collect()
    }
}

#[idempotent]
async fn pay(
    context: IdempotencyContext,
    Extension(provider): Extension<Provider>,
    Json(amount): Json<u64>,
) -> Result<impl IntoResponse, StepError<&'static str>> {
    let charge = context.step("charge", |key| provider.call("charge", key));
    let charge = charge.unknown_if(|error| *error == "timeout").await?;
    context
        .step("receipt", |key| provider.call("receipt", key))
        .await?;
    Ok((StatusCode::CREATED, format!("charge {charge} of {amount}")))
}

#[idempotent]
async fn pay_twice(
    context: IdempotencyContext,
    Extension(provider): Extension<Provider>,
) -> Result<(), StepError<&'static str>> {
    for _ in 0..2 {
        context
            .step("charge", |key| provider.call("charge", key))
            .await?;
    }
    Ok(())
}

/// A handler that leaves its calls to another function.
#[idempotent]
async fn pay_elsewhere(
    context: IdempotencyContext,
    Extension(provider): Extension<Provider>,
    Json(_): Json<u64>,
) -> Result<(), StepError<&'static str>> {
    elsewhere(&context, &provider).await
}

async fn elsewhere(
    context: &IdempotencyContext,
    provider: &Provider,
) -> Result<(), StepError<&'static str>> {
    context
        .step("charge", |key| provider.call("charge", key))
        .await?;
    context
        .step("receipt", |key| provider.call("receipt", key))
        .await
        .map(drop)
}

fn app(replica: &Replica, provider: &Provider) -> Router {
    Router::new()
        .route("/pay", post(pay))
        .route("/twice", post(pay_twice))
        .route("/elsewhere", post(pay_elsewhere))
        .route("/patiently", post(pay_patiently))
        .route("/in-time", post(pay_in_time))
        .route("/finally", post(pay_finally))
        .layer(Extension(replica.runtime.clone()))
        .layer(Extension(provider.clone()))
}

async fn send_to(replica: &Replica, provider: &Provider, amount: &'static str) -> Reply {
    send(&app(replica, provider), keyed("/pay", "k", amount)).await
}

pub(crate) async fn a_retry_goes_on_after_the_last_step_that_succeeded(service: Service) {
    let provider = Provider::failing(&["", "no paper", "no ink"]);
    for (amount, status) in [("5", 502), ("6", 422), ("5", 502), ("5", 201)] {
        let reply = send_to(&service.replica(), &provider, amount).await;
        assert_eq!(reply.status, status, "{amount}: {}", reply.text());
    }
    let replay = send_to(&service.replica(), &provider, "5").await;
    assert_eq!(
        (replay.outcome(), &*replay.text()),
        ((201, true), "charge 1 of 5")
    );
    let receipts = provider.keys("receipt");
    assert_eq!((provider.keys("charge").len(), receipts.len()), (1, 3));
    assert!(
        receipts
            .iter()
            .all(|key| *key == receipts[0] && *key != provider.keys("charge")[0])
    );
}

pub(crate) async fn a_step_with_an_unknown_outcome_is_not_repeated(service: Service) {
    let provider = Provider::failing(&["declined", "timeout"]);
    for problem in [
        "about:blank",
        "urn:idempotency:outcome-unknown",
        "urn:idempotency:outcome-unknown",
    ] {
        assert_eq!(
            send_to(&service.replica(), &provider, "5").await.problem(),
            problem
        );
    }
    let keys = provider.keys("charge");
    assert_eq!((keys.len(), &keys[0]), (2, &keys[1]));
}

/// A handler that does not wait for its provider for ever.
#[idempotent]
async fn pay_in_time(
    context: IdempotencyContext,
    Extension(provider): Extension<Provider>,
) -> Result<String, StepError<&'static str>> {
    let charge = context.step("charge", |key| async {
        provider.call("charge", key).await?;
        pending().await
    });
    let charge = timeout(Duration::from_millis(50), charge.unknown_if(|_| true));
    let charge: Result<usize, _> = charge.await.unwrap_or(Err(StepError::Failed("late")));
    charge.map(|charge| charge.to_string())
}

pub(crate) async fn a_step_that_was_dropped_has_an_unknown_outcome(service: Service) {
    let (replica, provider) = (service.replica(), Provider::default());
    let pay = async || send(&app(&replica, &provider), keyed("/in-time", "k", "")).await;
    let find = async || {
        replica
            .runtime
            .find(None, "POST /in-time", "k")
            .await
            .unwrap()
    };
    assert_eq!((find().await, pay().await.status.as_u16()), (None, 502));
    assert!(matches!(find().await, Some(KeyState::Unfinished(Some(_)))));
    assert_eq!(pay().await.problem(), "urn:idempotency:outcome-unknown");
    let charged = Resolution::StepSucceeded("charge".to_owned(), 7.into());
    assert!(
        replica
            .runtime
            .resolve(None, "POST /in-time", "k", charged)
            .await
            .unwrap()
    );
    assert_eq!(
        (&*pay().await.text(), provider.keys("charge").len()),
        ("7", 1)
    );
    assert!(matches!(
        find().await,
        Some(KeyState::Succeeded(StatusCode::OK, Some(_)))
    ));
}

pub(crate) async fn somebody_decides_a_step_with_an_unknown_outcome(service: Service) {
    let (replica, provider) = (
        service.replica(),
        Provider::failing(&["timeout", "timeout"]),
    );
    let resolve = async |resolution| {
        assert_eq!(send_to(&replica, &provider, "5").await.status, 409);
        replica
            .runtime
            .resolve(None, "POST /pay", "k", resolution)
            .await
            .unwrap()
    };
    assert!(
        !resolve(Resolution::StepFailed("receipt".to_owned())).await,
        "it has not begun"
    );
    assert!(resolve(Resolution::StepFailed("charge".to_owned())).await);
    assert!(resolve(Resolution::StepSucceeded("charge".to_owned(), 70.into())).await);
    assert_eq!(
        send_to(&replica, &provider, "5").await.text(),
        "charge 70 of 5"
    );
    let keys = provider.keys("charge");
    assert_eq!((keys.len(), &keys[0]), (2, &keys[1]));
}

pub(crate) async fn a_wrong_result_of_a_step_can_be_corrected(service: Service) {
    let (replica, provider) = (service.replica(), Provider::failing(&["timeout"]));
    assert_eq!(send_to(&replica, &provider, "5").await.status, 409);
    for (result, status) in [("no number".into(), 409), (7.into(), 201)] {
        let resolution = Resolution::StepSucceeded("charge".to_owned(), result);
        assert!(
            replica
                .runtime
                .resolve(None, "POST /pay", "\"k\"", resolution)
                .await
                .unwrap()
        );
        assert_eq!(send_to(&replica, &provider, "5").await.status, status);
    }
    let again = Resolution::StepFailed("charge".to_owned());
    assert!(
        !replica
            .runtime
            .resolve(None, "POST /pay", "k", again)
            .await
            .unwrap()
    );
}

/// The provider must recognize the request even then.
pub(crate) async fn the_key_of_a_step_stays_if_the_store_loses_its_data(service: Service) {
    let provider = Provider::failing(&["lost", "lost"]);
    for service in [service, Service::default()] {
        assert_eq!(
            send_to(&service.replica(), &provider, "5").await.status,
            502
        );
    }
    let keys = provider.keys("charge");
    assert_eq!((keys.len(), &keys[0]), (2, &keys[1]));
}

pub(crate) async fn steps_in_another_function_refuse_another_request(service: Service) {
    let (replica, provider) = (service.replica(), Provider::failing(&["", "no paper"]));
    for (amount, status) in [("5", 502), ("6", 422), ("5", 200)] {
        let reply = send(&app(&replica, &provider), keyed("/elsewhere", "k", amount)).await;
        assert_eq!(reply.status, status, "{amount}: {}", reply.text());
    }
    assert_eq!(
        (
            provider.keys("charge").len(),
            provider.keys("receipt").len()
        ),
        (1, 2)
    );
}

/// Stores every response, also errors.
#[idempotent(verdict = store_all)]
async fn pay_finally(
    context: IdempotencyContext,
    Extension(provider): Extension<Provider>,
) -> Result<String, StepError<&'static str>> {
    let charge = context
        .step("charge", |key| provider.call("charge", key))
        .await?;
    Ok(charge.to_string())
}

fn store_all(_: &Parts) -> Verdict {
    Verdict::Store
}

pub(crate) async fn the_error_of_a_step_is_never_stored(service: Service) {
    let provider = Provider::failing(&["busy"]);
    for outcome in [(502, false), (200, false), (200, true)] {
        let reply = send(
            &app(&service.replica(), &provider),
            keyed("/finally", "k", ""),
        )
        .await;
        assert_eq!(reply.outcome(), outcome);
    }
}

/// A handler that repeats its step itself.
#[idempotent]
async fn pay_patiently(
    context: IdempotencyContext,
    Extension(provider): Extension<Provider>,
) -> Result<String, StepError<&'static str>> {
    let charge = async || {
        context
            .step("charge", |key| provider.call("charge", key))
            .await
    };
    let charge = match charge().await {
        Err(StepError::Failed("busy")) => charge().await,
        result => result,
    };
    charge.map(|charge| format!("charge {charge}"))
}

/// Steps do not count towards `max_in_flight`.
pub(crate) async fn a_handler_may_repeat_a_failed_step(service: Service) {
    let replica = service.replica_with(service.settings.clone().max_in_flight(1));
    let provider = Provider::failing(&["busy"]);
    let reply = send(&app(&replica, &provider), keyed("/patiently", "k", "")).await;
    assert_eq!((reply.status.as_u16(), &*reply.text()), (200, "charge 2"));
    let keys = provider.keys("charge");
    assert_eq!(keys[0], keys[1]);
}

pub(crate) async fn a_step_needs_a_name_of_its_own(service: Service) {
    let provider = Provider::default();
    let app = app(&service.replica(), &provider);
    assert_eq!(send(&app, keyed("/twice", "k", "")).await.status, 500);
    assert_eq!(provider.keys("charge").len(), 1);
}

pub(crate) async fn without_a_key_each_request_runs_its_steps(service: Service) {
    let provider = Provider::default();
    let app = app(&service.replica(), &provider);
    for _ in 0..2 {
        let request = unkeyed("/pay").header("content-type", "application/json");
        assert_eq!(
            send(&app, request.body("5".into()).unwrap()).await.status,
            201
        );
    }
    let keys = provider.keys("charge");
    assert!(keys.len() == 2 && keys[0] != keys[1], "{keys:?}");

    let failing = Provider::failing(&["busy", "", "timeout"]);
    let app = self::app(&service.replica(), &failing);
    let patient = send(&app, unkeyed("/patiently").body("".into()).unwrap()).await;
    assert_eq!(patient.text(), "charge 2");
    let request = unkeyed("/pay").header("content-type", "application/json");
    let unknown = send(&app, request.body("5".into()).unwrap()).await;
    assert_eq!(unknown.problem(), "urn:idempotency:outcome-unknown");
}
