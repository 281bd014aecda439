//! A sender of webhooks that retries only after a timeout or a 5xx.

use std::{future::pending, time::Duration};

use axum::{
    Extension, Router,
    extract::State,
    http::{StatusCode, header::RETRY_AFTER},
    routing::post,
};
use idempotent_runtime::{idempotent, testing::Fault};
use idempotent_tests::{
    http::{hang_up, keyed, send},
    log::Log,
    service::{LEASE, Replica, Service},
};
use tokio::time::sleep;

use super::millis;

/// How the first attempt ends.
#[derive(Debug, Clone, Copy)]
enum FirstAttempt {
    SlowFailure,
    Crash,
}

#[idempotent(key = event, subject = "webhook:sns", wait = "1s")]
async fn handle(
    State((service, first)): State<(Service, FirstAttempt)>,
    event: String,
) -> StatusCode {
    match (service.runs.add(), first) {
        (1, FirstAttempt::SlowFailure) => {
            sleep(LEASE).await;
            StatusCode::INTERNAL_SERVER_ERROR
        }
        (1, FirstAttempt::Crash) => pending().await,
        _ => {
            assert_eq!((service.effects.add(), &*event), (1, "evt_1"));
            StatusCode::OK
        }
    }
}

/// Returns how often the event has taken effect.
async fn deliver(first: FirstAttempt) -> usize {
    let service = Service::default();
    let [one, two] = [service.replica(), service.replica()];
    let app = |replica: &Replica| {
        let routes = Router::new().route("/", post(handle));
        let routes = routes.with_state((service.clone(), first));
        routes.layer(Extension(replica.runtime.clone()))
    };
    let event = || keyed("/", "unused", "evt_1");

    hang_up(&app(&one), event(), millis(100)).await;
    if let FirstAttempt::Crash = first {
        one.link.down(Fault::Hang);
    }
    let (log, _guard) = Log::begin();
    let early = send(&app(&two), event()).await;
    early.assert_fresh(503);
    assert_eq!(early.problem(), "urn:idempotency:in-flight");
    assert_eq!(early.headers.get(RETRY_AFTER).unwrap(), "1");
    assert!(two.runtime.health().await.is_guarded());
    if let FirstAttempt::SlowFailure = first {
        assert_eq!(log.with("WARN"), [""; 0]);
    }
    while send(&app(&two), event()).await.status.is_server_error() {
        sleep(millis(500)).await;
    }
    sleep(Duration::from_mins(1)).await;
    service.effects.count()
}

#[tokio::test(start_paused = true)]
async fn an_event_survives_a_slow_failure_or_a_crash() {
    for first in [FirstAttempt::SlowFailure, FirstAttempt::Crash] {
        assert_eq!(deliver(first).await, 1, "{first:?}");
    }
}
