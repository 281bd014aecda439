//! The trace context travels from a handler through the outbox to the consumer.

use std::{future::pending, time::Duration};

use axum::{Router, extract::State, routing::post};
use futures_util::future::join;
use idempotent_runtime::{
    idempotent,
    messages::{
        Consumer, Delivery, Event, InProcessBus, Inbox, Message, MessageBusSettings, NatsPublisher,
        NatsSubscription, Outbox, Publisher, RabbitMqPublisher, RabbitMqSubscription, Relay,
    },
};
use idempotent_tests::{
    http::{InMemory, Runs, keyed, send},
    nats::NatsServer,
    rabbitmq::RabbitServer,
    sqlite::SqliteFile,
};
use opentelemetry::{
    Context, KeyValue,
    baggage::BaggageExt as _,
    trace::{FutureExt as _, SpanContext, SpanKind, TraceContextExt as _, TraceFlags, TraceState},
};
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, SqlitePool};
use tracing::info_span;

use crate::trace::{SERVER, Trace, assert_child, field, install_subscriber, outcome};

const DELIVERY: &str = "idempotency.delivery";

#[derive(Serialize, Deserialize)]
struct Placed;

impl Event for Placed {
    const TYPE: &'static str = "placed";
}

#[derive(Clone)]
struct Shop {
    pool: SqlitePool,
    outbox: Outbox<Sqlite>,
}

#[idempotent]
async fn publish(State(shop): State<Shop>) {
    let mut tx = shop.pool.begin().await.unwrap();
    shop.outbox.publish(&mut tx, &Placed).await.unwrap();
    tx.commit().await.unwrap();
}

#[idempotent]
async fn statement(State(shop): State<Shop>) {
    shop.execute_statement(&Message::from_event(&Placed).unwrap())
        .await;
}

impl Shop {
    async fn new(file: &SqliteFile) -> Self {
        install_subscriber();
        let pool = file.pool();
        Outbox::migrate(&pool).await.unwrap();
        Inbox::migrate(&pool).await.unwrap();
        let outbox = Outbox::new(pool.clone(), "shop").await.unwrap();
        Self { pool, outbox }
    }

    /// A consumer whose handler fails every other time.
    async fn billing(&self) -> Consumer<Sqlite> {
        let inbox = Inbox::new(self.pool.clone(), "billing").await.unwrap();
        let settings = MessageBusSettings::default().min_backoff(Duration::from_millis(100));
        let runs = Runs::default();
        Consumer::new(inbox, settings)
            .unwrap()
            .on(move |_: Delivery<Placed>, _| {
                let run = info_span!("invoice").in_scope(|| runs.add());
                async move {
                    if run.is_multiple_of(2) {
                        Ok(())
                    } else {
                        Err("not yet".into())
                    }
                }
            })
    }

    async fn execute_statement(&self, message: &Message) {
        let insert = self.outbox.statement(message).unwrap();
        let query = sqlx::query(sqlx::AssertSqlSafe(insert.sql())).bind(insert.value());
        query.execute(&self.pool).await.unwrap();
    }

    async fn stored_headers(&self) -> Vec<(String, String)> {
        let query = sqlx::query_scalar("SELECT headers FROM outbox_messages");
        let json: String = query.fetch_one(&self.pool).await.unwrap();
        serde_json::from_str(&json).unwrap()
    }

    async fn assert_one_trace(&self, publisher: impl Publisher, consuming: impl Future) {
        let routes = Router::new()
            .route("/publish", post(publish))
            .route("/statement", post(statement));
        let app = InMemory::shared().on(routes.with_state(self.clone()));
        let check = async {
            for route in ["/publish", "/statement"] {
                let trace = Trace::of(send(&app, keyed(route, "key", ""))).await;
                let [server] = trace.spans(SERVER).await;
                let deliveries = trace.spans::<2>(DELIVERY).await;
                assert_eq!(
                    deliveries.each_ref().map(outcome),
                    ["failed Temporary", "processed"]
                );
                for (delivery, invoice) in deliveries.iter().zip(trace.spans::<2>("invoice").await)
                {
                    assert_child(delivery, &server);
                    assert_child(&invoice, delivery);
                    assert_eq!(delivery.span_kind, SpanKind::Consumer);
                    assert_eq!(field(delivery, "messaging.consumer.group.name"), "billing");
                }
            }
        };
        let relay = Relay::new(&self.outbox, publisher).run(pending::<()>());
        tokio::select! {
            _ = Box::pin(join(relay, consuming)) => unreachable!("the relay never stops"),
            () = Box::pin(check) => {}
        }
    }
}

#[tokio::test]
async fn a_delivery_and_its_retry_continue_the_trace_in_process() {
    let file = SqliteFile::new();
    let shop = Shop::new(&file).await;
    let bus = InProcessBus::new()
        .try_subscribe(shop.billing().await)
        .unwrap();
    shop.assert_one_trace(bus, async {}).await;
}

#[tokio::test]
async fn a_delivery_and_its_retry_continue_the_trace_over_rabbitmq() {
    let (file, server) = (SqliteFile::new(), RabbitServer::start());
    let shop = Shop::new(&file).await;
    let queue = RabbitMqSubscription::new(&server.url(), "billing").unwrap();
    let consuming = Box::pin(queue.run(shop.billing().await, pending::<()>()));
    shop.assert_one_trace(RabbitMqPublisher::new(&server.url()).unwrap(), consuming)
        .await;
}

#[tokio::test]
async fn a_delivery_and_its_retry_continue_the_trace_over_nats() {
    let (file, server) = (SqliteFile::new(), NatsServer::start(&[]));
    let shop = Shop::new(&file).await;
    let stream = NatsSubscription::new(&server.url(), "billing").unwrap();
    let consuming = Box::pin(stream.run(shop.billing().await, pending::<()>()));
    shop.assert_one_trace(NatsPublisher::new(&server.url()).unwrap(), consuming)
        .await;
}

#[tokio::test]
async fn a_message_with_a_malformed_context_is_handled_in_the_current_trace() {
    let file = SqliteFile::new();
    let billing = Shop::new(&file).await.billing().await;
    let placed = Message::from_event(&Placed)
        .unwrap()
        .header("traceparent", "00-ü");
    let trace = Trace::of(Box::pin(async {
        for message in [&placed, &placed, &placed, &Message::new("1", "other", "")] {
            billing.deliver(message).await.ok();
        }
    }))
    .await;
    let deliveries = trace.spans::<4>(DELIVERY).await;
    assert_eq!(
        deliveries.each_ref().map(outcome),
        ["failed Temporary", "processed", "duplicate", "unhandled"]
    );
}

#[tokio::test]
async fn a_message_keeps_its_own_context() {
    let file = SqliteFile::new();
    let shop = Shop::new(&file).await;
    let own = format!("00-{:032x}-{:016x}-01", 1, 2);
    let message = Message::from_event(&Placed)
        .unwrap()
        .header("TraceParent", own);
    Trace::of(shop.execute_statement(&message)).await;
    assert_eq!(shop.stored_headers().await, message.headers);
}

#[tokio::test]
async fn headers_that_a_broker_may_reject_are_left_out() {
    let file = SqliteFile::new();
    let shop = Shop::new(&file).await;
    let state = TraceState::from_key_value([("vendor", "ends with a space ")]).unwrap();
    let parent = SpanContext::new(3.into(), 4.into(), TraceFlags::SAMPLED, true, state);
    let context = Context::new()
        .with_remote_span_context(parent)
        .with_baggage([KeyValue::new("large", "ü".repeat(2000))]);
    let message = Message::from_event(&Placed).unwrap();
    shop.execute_statement(&message).with_context(context).await;
    let expected = message.header("traceparent", format!("00-{:032x}-{:016x}-01", 3, 4));
    assert_eq!(shop.stored_headers().await, expected.headers);
}
