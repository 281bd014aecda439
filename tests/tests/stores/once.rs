//! Work that is started on several replicas runs once.

use std::{convert::Infallible, time::Duration};

use axum::{Extension, Json, Router, routing::post as on_post};
use futures_util::future::join_all;
use idempotent_runtime::{idempotent, once::OnceError};
use idempotent_tests::{
    http::{Runs, post, send, until},
    service::{LEASE, Service},
};
use tokio::{select, sync::oneshot, time::sleep};

const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(crate) async fn work_runs_once_on_three_replicas(service: Service) {
    let service = service.with_long_lease();
    let replicas = [service.replica(), service.replica(), service.replica()];
    let runs = Runs::default();
    let results = (0..21).map(|n| {
        let (runtime, runs) = (replicas[n % 3].runtime.clone(), runs.clone());
        tokio::spawn(async move {
            let work = async move {
                sleep(millis(300)).await;
                Ok::<_, Infallible>((runs.add(), "report".to_owned()))
            };
            runtime
                .once("nightly-report", Duration::from_hours(24), || work)
                .await
        })
    });
    for result in results.collect::<Vec<_>>() {
        assert_eq!(result.await.unwrap(), Ok((1, "report".to_owned())));
    }
    assert_eq!(runs.count(), 1);
}

#[idempotent(key = event, subject = "sender")]
async fn webhook(Extension(runs): Extension<Runs>, Json(event): Json<String>) -> String {
    sleep(millis(300)).await;
    format!("run {} of {event}", runs.add())
}

pub(crate) async fn an_event_takes_effect_once_on_three_replicas(service: Service) {
    let service = service.with_long_lease();
    let runs = Runs::default();
    let apps = [service.replica(), service.replica(), service.replica()].map(|replica| {
        let routes = Router::new()
            .route("/", on_post(webhook))
            .layer(Extension(runs.clone()));
        routes.layer(Extension(replica.runtime))
    });
    let replies = (0..20).map(|n| {
        let request = post("/").header("content-type", "application/json");
        let (app, request) = (
            apps[n % 3].clone(),
            request.body("\"evt_1\"".into()).unwrap(),
        );
        tokio::spawn(async move { send(&app, request).await })
    });
    for reply in replies.collect::<Vec<_>>() {
        let reply = reply.await.unwrap();
        assert_eq!(
            (reply.status.as_u16(), &*reply.text()),
            (200, "run 1 of evt_1")
        );
    }
}

pub(crate) async fn work_that_has_failed_can_run_again(service: Service) {
    let (one, two) = (service.replica(), service.replica());
    let failed = one
        .runtime
        .once("report", Duration::from_hours(24), async || {
            Err::<u8, _>("no data")
        })
        .await;
    assert_eq!(failed, Err(OnceError::Failed("no data")));
    assert_eq!(
        two.runtime
            .once("report", Duration::from_hours(24), async || {
                Ok::<_, &str>(1)
            })
            .await,
        Ok(1)
    );
}

/// A result of another type stands for a deployment that has changed the type.
pub(crate) async fn work_without_a_readable_result_does_not_run_again(service: Service) {
    let (one, two) = (service.replica(), service.replica());
    let large = async || {
        one.runtime
            .once("large", Duration::from_hours(24), async || {
                Ok::<_, ()>(vec![7_u8; 2 << 20])
            })
            .await
    };
    for _ in 0..2 {
        assert_eq!(large().await, Err(OnceError::ResultUnavailable));
    }
    assert_eq!(
        one.runtime
            .once("report", Duration::from_hours(24), async || {
                Ok::<_, ()>("text".to_owned())
            })
            .await
            .as_deref(),
        Ok("text")
    );
    let changed = two
        .runtime
        .once("report", Duration::from_hours(24), async || {
            Ok::<u64, ()>(1)
        })
        .await;
    assert_eq!(changed, Err(OnceError::ResultUnavailable));
}

pub(crate) async fn work_finishes_when_its_caller_leaves(service: Service) {
    let (one, runs) = (service.replica(), Runs::default());
    let counted = runs.clone();
    let (caller_has_left, caller) = oneshot::channel();
    let work = one
        .runtime
        .once("report", Duration::from_hours(24), async move || {
            let run = counted.add();
            caller.await.map(|()| run).map_err(drop)
        });
    select! {
        result = work.into_future() => panic!("the work has ended too early: {result:?}"),
        () = until(|| runs.count() == 1) => caller_has_left.send(()).unwrap(),
    }
    assert_eq!(
        service
            .replica()
            .runtime
            .once("report", Duration::from_hours(24), async || {
                Ok::<usize, ()>(7)
            })
            .await,
        Ok(1)
    );
    assert_eq!(runs.count(), 1);
}

pub(crate) async fn a_limited_wait_ends(service: Service) {
    let (one, two) = (service.replica(), service.replica());
    let (started, runs) = (Runs::default(), Runs::default());
    let counted = started.clone();
    let running = tokio::spawn(async move {
        let work = async move {
            let _ = counted.add();
            sleep(LEASE).await;
            Ok::<_, ()>(1)
        };
        one.runtime
            .once("report", Duration::from_hours(24), || work)
            .await
    });
    until(|| started.count() == 1).await;
    let counted = runs.clone();
    let late = two
        .runtime
        .once("report", Duration::from_hours(24), async move || {
            Ok::<_, ()>(counted.add())
        });
    assert_eq!(late.wait(millis(100)).await, Err(OnceError::StillRunning));
    assert_eq!((running.await.unwrap(), runs.count()), (Ok(1), 0));
}

pub(crate) async fn only_the_caller_that_runs_the_work_calls_its_closure(service: Service) {
    let service = service.with_long_lease();
    let calls = Runs::default();
    let callers = [service.replica(), service.replica(), service.replica()].map(|replica| {
        let calls = calls.clone();
        // A spawned task begins without being awaited.
        let spawn = move || {
            let call = calls.add();
            let task = tokio::spawn(sleep(millis(300)));
            async move { task.await.map(|()| call) }
        };
        replica
            .runtime
            .once("report", Duration::from_hours(24), spawn)
    });
    for result in join_all(callers.map(IntoFuture::into_future)).await {
        assert_eq!(result.unwrap(), 1);
    }
    assert_eq!(calls.count(), 1);
}
