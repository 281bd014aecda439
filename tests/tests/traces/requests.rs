//! The span of a request, with the attribute and with the layer.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, Settings, Subject, idempotent,
    testing::{Fault, FaultyStore, LeasedStore, Operation},
};
use idempotent_tests::{
    http::{InMemory, hang_up, keyed, send},
    service::failing_open,
};
use opentelemetry::{
    Context, KeyValue,
    trace::{TraceContextExt as _, TraceId},
};
use tokio::time::sleep;
use tracing::{Span, info_span};

use crate::trace::{REQUEST, SERVER, Trace, assert_child, field, install_subscriber, outcome};

const ROUTES: [&str; 2] = ["/attribute", "/layer"];

/// Takes a second, and returns the id of its trace.
async fn order() -> String {
    sleep(Duration::from_secs(1)).await;
    Span::current().record("customer", 17);
    info_span!("work").in_scope(|| {
        Context::current()
            .span()
            .span_context()
            .trace_id()
            .to_string()
    })
}

#[idempotent]
async fn guarded_order() -> String {
    order().await
}

fn app(runtime: IdempotencyRuntime) -> Router {
    Router::new()
        .route("/layer", post(order))
        .route_layer(IdempotencyLayer::default())
        .route("/attribute", post(guarded_order))
        .layer(Extension(runtime))
}

fn faulty_app() -> (Router, FaultyStore<LeasedStore>) {
    let store = FaultyStore::new(LeasedStore::new());
    let builder = IdempotencyRuntime::builder(Caller::shared()).settings(failing_open());
    (app(builder.store(store.clone()).build().unwrap()), store)
}

#[tokio::test(start_paused = true)]
async fn a_span_has_the_outcome_the_wait_and_the_id_but_no_data_of_the_client() {
    for route in ROUTES {
        let runtime = InMemory::with(Caller::subject(), Settings::default()).runtime;
        let app = app(runtime.clone()).layer(Extension(Subject::new("secret subject")));
        let request = |body| send(&app, keyed(route, "secret-key", body));
        let trace = Trace::of(async {
            tokio::join!(request("secret"), request("secret"));
            request("another secret").await;
        })
        .await;

        let [server] = trace.spans(SERVER).await;
        let spans = trace.spans::<3>(REQUEST).await;
        assert_eq!(
            spans.each_ref().map(outcome),
            ["executed", "replayed", "rejected key-reused"]
        );
        for (span, wait) in spans.iter().zip([0, 1000, 0]) {
            assert_child(span, &server);
            assert_eq!(field(span, "http.route"), route);
            assert!(
                span.attributes
                    .contains(&KeyValue::new("idempotency.wait_ms", wait)),
                "{span:?}"
            );
            let id = field(span, "idempotency.id").parse().unwrap();
            assert!(runtime.operator().find(id).await.unwrap().is_some());
            assert!(!format!("{:?}", span.attributes).contains("secret"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_without_a_stored_body_is_rejected() {
    let settings = Settings::default().max_response_bytes(1);
    let app = app(InMemory::with(Caller::shared(), settings).runtime);
    send(&app, keyed("/attribute", "key", "")).await;
    let trace = Trace::of(send(&app, keyed("/attribute", "key", ""))).await;
    let [span] = trace.spans(REQUEST).await;
    assert_eq!(outcome(&span), "rejected response-unavailable");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_fails_open_is_unguarded() {
    let (app, store) = faulty_app();
    store.down(Fault::Fail);
    for route in ROUTES {
        let trace = Trace::of(send(&app, keyed(route, "key", ""))).await;
        let [span] = trace.spans(REQUEST).await;
        assert_eq!(outcome(&span), "unguarded");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_waits_for_the_store_keeps_no_span_open() {
    let (app, store) = faulty_app();
    store.always(Operation::Complete, Fault::Fail);
    let trace = Trace::of(send(&app, keyed("/attribute", "key", ""))).await;
    trace.spans::<1>(SERVER).await;
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_cancels_a_wait_but_the_span_of_a_run_continues() {
    for route in ROUTES {
        let app = app(InMemory::shared().runtime);
        let trace = Trace::of(async {
            for _ in 0..2 {
                hang_up(&app, keyed(route, "key", ""), Duration::from_millis(100)).await;
            }
        })
        .await;
        let [running, waiting] = trace.spans(REQUEST).await;
        let [work] = trace.spans("work").await;
        assert_eq!(outcome(&running), "executed");
        assert!(running.end_time >= work.end_time);
        assert_eq!(outcome(&waiting), "cancelled");
        assert_eq!(field(&waiting, "idempotency.wait_ms"), "100");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_records_fields_in_the_span_of_the_application() {
    for route in ROUTES {
        let app = app(InMemory::shared().runtime);
        let trace = Trace::of(send(&app, keyed(route, "key", ""))).await;
        let [server] = trace.spans(SERVER).await;
        assert_eq!(field(&server, "customer"), "17");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_without_another_span_runs_in_the_span_of_its_request() {
    install_subscriber();
    for route in ROUTES {
        let reply = send(&app(InMemory::shared().runtime), keyed(route, "key", "")).await;
        let trace = Trace(TraceId::from_hex(&reply.text()).unwrap());
        let [request] = trace.spans(REQUEST).await;
        let [work] = trace.spans("work").await;
        assert_child(&work, &request);
    }
}
