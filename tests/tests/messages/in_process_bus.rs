//! The in-process bus delivers events to consumers in the same process.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::messages::{
    Consumer, Delivery, Event, Failure, InProcessBus, Inbox, Message, MessageBusSettings,
    NoopInbox, Relay,
};
use idempotent_tests::{
    log::{FORGED, Log},
    wait::eventually,
};
use serde::Deserialize;
use sqlx::{Postgres, postgres::PgPoolOptions};
use tokio::time::sleep;

use crate::{
    message_service::{MessageService, OrderPlaced, TestDatabase, order, start},
    on_both,
};

on_both! {
    each_consumer_gets_each_event
    two_consumers_cannot_share_an_inbox
    one_id_on_two_types_of_event_is_a_dead_letter
    only_the_consumer_that_failed_handles_the_event_again
    after_the_last_retry_an_event_is_a_dead_letter
    #[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
    an_event_waits_for_a_replica_with_a_handler
    an_event_that_no_replica_handles_is_a_dead_letter
    a_consumer_whose_database_is_down_delays_only_its_events
    a_handler_that_outlasts_the_lease_runs_once
    a_message_can_be_published_without_an_outbox
}

fn settings() -> MessageBusSettings {
    MessageBusSettings::default()
        .min_backoff(Duration::from_millis(100))
        .retry_limit(2)
}

/// A consumer that writes its own name and the item. The first runs fail.
async fn consumer<DB: TestDatabase>(
    service: &MessageService<DB>,
    name: &'static str,
    fails: u32,
) -> Consumer<DB> {
    let settings = settings();
    let pool = service.pool.clone();
    let inbox = Inbox::from_settings(pool, name, &settings);
    let failures = Arc::new(AtomicU32::new(0));
    let consumer = Consumer::new(inbox.await.unwrap(), settings).unwrap();
    consumer.on(move |placed: Delivery<OrderPlaced>, mut tx| {
        let failures = Arc::clone(&failures);
        async move {
            DB::write(&mut tx, &format!("{name} {}", placed.item)).await?;
            if failures.fetch_add(1, Ordering::Relaxed) < fails {
                return Err("not yet".into());
            }
            Ok(())
        }
    })
}

async fn place<DB: TestDatabase>(service: &MessageService<DB>, item: &str) {
    service
        .enqueue([Message::from_event(&order(item)).unwrap()])
        .await;
}

async fn each_consumer_gets_each_event<DB: TestDatabase>(service: MessageService<DB>) {
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "billing", 0).await)
        .unwrap()
        .try_subscribe(consumer(&service, "mail", 0).await)
        .unwrap();
    let relay = start(Relay::new(&service.outbox, bus));
    for item in ["tea", "milk"] {
        place(&service, item).await;
    }
    service.until_left(0).await;
    relay.stop().await;
    for effect in ["billing tea", "billing milk", "mail tea", "mail milk"] {
        assert_eq!(service.effects(effect).await, 1, "{effect}");
    }
}

async fn two_consumers_cannot_share_an_inbox<DB: TestDatabase>(service: MessageService<DB>) {
    for names in [&["billing"][..], &["billing", "mail"], &["mail", "billing"]] {
        let mut bus = InProcessBus::new();
        for name in names {
            bus = bus
                .try_subscribe(consumer(&service, name, 0).await)
                .unwrap();
        }
        let last = consumer(&service, "billing", 0).await;
        let error = bus.try_subscribe(last).unwrap_err().to_string();
        assert!(error.contains("have the inbox `billing`"), "{error}");
    }
}

async fn one_id_on_two_types_of_event_is_a_dead_letter<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    const DEAD: &str = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NOT NULL AND last_error LIKE '%`order.placed` from a `order.shipped`%'";
    let billing = consumer(&service, "billing", 0).await;
    let billing = billing.on(async |_: Delivery<Shipped>, _| Ok(()));
    let bus = InProcessBus::new().try_subscribe(billing).unwrap();
    let relay = start(Relay::new(&service.outbox, bus));
    let events = [
        (Shipped::TYPE, "null"),
        (OrderPlaced::TYPE, r#"{"item": "tea"}"#),
    ];
    let events = events.map(|(name, body)| Message::new("17", name, body).ordered_by("17"));
    service.enqueue(events).await;
    service.until(DEAD, 1).await;
    relay.stop().await;
    assert_eq!(service.effects("billing tea").await, 0);
}

async fn only_the_consumer_that_failed_handles_the_event_again<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "billing", 0).await)
        .unwrap()
        .try_subscribe(consumer(&service, "mail", 2).await)
        .unwrap();
    let relay = start(
        Relay::new(&service.outbox, bus)
            .try_poll_interval(Duration::from_millis(50))
            .unwrap(),
    );
    place(&service, "tea").await;
    service.until_left(0).await;
    relay.stop().await;
    for effect in ["billing tea", "mail tea"] {
        assert_eq!(service.effects(effect).await, 1, "{effect}");
    }
}

#[tokio::test]
async fn an_event_is_retried_for_as_long_as_any_of_its_consumers_has_retries() {
    for names in [["billing", "mail"], ["mail", "billing"]] {
        let service = MessageService::sqlite().await;
        let mut bus = InProcessBus::new();
        for name in names {
            let consumer = if name == "mail" {
                consumer(&service, name, 2).await
            } else {
                let consumer = Consumer::new(service.inbox().await, settings().retry_limit(0));
                let fail = async |_: Delivery<OrderPlaced>, _| Err("never".into());
                consumer.unwrap().on(fail)
            };
            bus = bus.try_subscribe(consumer).unwrap();
        }
        let relay = start(Relay::new(&service.outbox, bus));
        place(&service, "tea").await;
        let dead = "SELECT count(dead_at) FROM outbox_messages WHERE event_type = $1";
        service.until(dead, 1).await;
        relay.stop().await;
        assert_eq!(service.effects("mail tea").await, 1, "{names:?}");
    }
}

const DEAD: &str = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NOT NULL AND failures = 3 AND last_error = 'the consumer `mail`: not yet'";

async fn after_the_last_retry_an_event_is_a_dead_letter<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "mail", 3).await)
        .unwrap();
    let relay = start(
        Relay::new(&service.outbox, bus)
            .try_poll_interval(Duration::from_millis(50))
            .unwrap(),
    );
    place(&service, "tea").await;
    service.until(DEAD, 1).await;
    place(&service, "milk").await;
    service.until_left(1).await;
    relay.stop().await;
    assert_eq!(
        (
            service.effects("mail tea").await,
            service.effects("mail milk").await
        ),
        (0, 1)
    );
}

#[derive(Deserialize)]
struct Shipped;

impl Event for Shipped {
    const TYPE: &'static str = "order.shipped";
}

/// A consumer without a handler for placed orders.
async fn outdated_consumer<DB: TestDatabase>(
    service: &MessageService<DB>,
    timeout: Duration,
) -> Consumer<DB> {
    let settings = settings().unhandled_timeout(timeout);
    let consumer = Consumer::new(service.inbox().await, settings).unwrap();
    consumer.on(async |_: Delivery<Shipped>, _| Ok(()))
}

async fn an_event_waits_for_a_replica_with_a_handler<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    place(&service, "tea").await;
    let relay = start(Relay::new(&service.outbox, InProcessBus::new()));
    let waits = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND last_error LIKE 'no consumer%'";
    service.until(waits, 1).await;
    relay.stop().await;

    let hour = Duration::from_hours(1);
    let bus = InProcessBus::new()
        .try_subscribe(outdated_consumer(&service, hour).await)
        .unwrap();
    let relay = start(
        Relay::new(&service.outbox, bus)
            .try_poll_interval(Duration::from_millis(50))
            .unwrap(),
    );
    let waits = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND attempts > 3 AND failures = 0";
    service.until(waits, 1).await;
    relay.stop().await;

    // Earlier attempts without a handler do not count as failures.
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "mail", 2).await)
        .unwrap();
    let relay = start(Relay::new(&service.outbox, bus));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(service.effects("mail tea").await, 1);
}

const UNHANDLED: &str = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NOT NULL AND last_error LIKE '%no handler for `order.placed`%'";

async fn an_event_that_no_replica_handles_is_a_dead_letter<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    place(&service, "tea").await;
    let mut relays = 0;
    while service.messages(UNHANDLED).await == 0 {
        assert!(relays < 10, "it waits for ever");
        relays += 1;
        // Each relay tries the event once, so the outbox must keep how long the event has waited.
        let timeout = Duration::from_millis(300);
        let bus = InProcessBus::new()
            .try_subscribe(outdated_consumer(&service, timeout).await)
            .unwrap();
        let relay = start(Relay::new(&service.outbox, bus));
        let tried = "SELECT attempts FROM outbox_messages WHERE event_type = $1";
        service.until(tried, relays).await;
        relay.stop().await;
    }
}

async fn a_consumer_whose_database_is_down_delays_only_its_events<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let nowhere = PgPoolOptions::new()
        .connect_lazy("postgres://postgres@127.0.0.1:1/none")
        .unwrap();
    let inbox = NoopInbox::new(nowhere, "archive").unwrap();
    let archive = Consumer::new(inbox, settings().retry_limit(0)).unwrap();
    let archive = archive.on(async |_: Delivery<Shipped>, _| Ok(()));
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "mail", 0).await)
        .unwrap()
        .try_subscribe(archive)
        .unwrap();
    let shipped = |id: usize| Message::new(id.to_string(), Shipped::TYPE, "null");
    service.enqueue((0..100).map(shipped)).await;
    let relay = start(Relay::new(&service.outbox, bus).try_batch_size(10).unwrap());
    sleep(Duration::from_secs(2)).await;
    place(&service, "tea").await;
    service.until_left(0).await;
    relay.stop().await;
    let waits = "SELECT count(*) FROM outbox_messages WHERE event_type <> $1 AND dead_at IS NULL AND failures = 0";
    assert_eq!(service.messages(waits).await, 100);
}

/// On SQLite the relay cannot renew its lease while the handler has its transaction.
async fn a_handler_that_outlasts_the_lease_runs_once<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let inbox = NoopInbox::new(service.pool.clone(), "mail").unwrap();
    let consumer = Consumer::new(inbox, settings()).unwrap();
    let consumer = consumer.on(async |placed: Delivery<OrderPlaced>, mut tx| {
        DB::write(&mut tx, &placed.item).await?;
        sleep(Duration::from_secs(1)).await;
        Ok(())
    });
    place(&service, "tea").await;
    let relay = Relay::new(
        &service.outbox,
        InProcessBus::new().try_subscribe(consumer).unwrap(),
    );
    let relay = start(relay.try_lease(Duration::from_millis(100)).unwrap());
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(service.effects("tea").await, 1);
}

/// Not on SQLite, where the transaction of a handler makes all other writers wait.
#[tokio::test]
#[cfg(feature = "servers")]
async fn a_slow_handler_is_logged_and_delays_no_other_key() {
    let (log, _guard) = Log::begin();
    let service = MessageService::postgres().await;
    let consumer = Consumer::new(service.inbox().await, settings()).unwrap();
    let consumer = consumer.on(async |placed: Delivery<OrderPlaced>, mut tx| {
        if placed.item == "slow" {
            pending::<()>().await;
        }
        Ok(Postgres::write(&mut tx, &placed.item).await?)
    });
    let event = |item| Message::from_event(&order(item)).unwrap().ordered_by(item);
    let slow = event("slow");
    let warning = format!("WARN the {slow}");
    service
        .enqueue([slow].into_iter().chain(["tea"; 20].map(event)))
        .await;
    let relay = Relay::new(
        &service.outbox,
        InProcessBus::new().try_subscribe(consumer).unwrap(),
    );
    let relay = start(relay.try_lease(Duration::from_secs(1)).unwrap());
    service.until_left(1).await;
    assert_eq!(service.effects("tea").await, 20);
    eventually("the slow event is logged", async || {
        !log.with(&warning).is_empty()
    })
    .await;
    relay.abort().await;
}

#[tokio::test]
async fn a_consumer_without_its_table_is_logged() {
    let (log, _guard) = Log::begin();
    let service = MessageService::sqlite().await;
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "mail", 0).await)
        .unwrap();
    service.run("DROP TABLE inbox_messages").await;
    place(&service, "tea").await;
    let relay = start(Relay::new(&service.outbox, bus));
    let waits = "SELECT attempts FROM outbox_messages WHERE event_type = $1 AND failures = 0";
    service.until(waits, 2).await;
    relay.stop().await;
    let logged = log.with("no such table");
    let warnings = logged.iter().filter(|line| line.starts_with("WARN the"));
    assert_eq!(warnings.count(), 1, "{logged:#?}");
}

#[tokio::test]
async fn neither_a_failure_nor_the_type_of_a_message_can_forge_a_line_of_the_log() {
    let service = MessageService::sqlite().await;
    let placed = Message::from_event(&order(FORGED)).unwrap();
    let (log, _guard) = Log::begin();
    let consumer = Consumer::new(service.inbox().await, settings()).unwrap();
    let consumer = consumer
        .on(async |placed: Delivery<OrderPlaced>, _| Err(Failure::permanent(placed.item.clone())));
    let bus = InProcessBus::new().try_subscribe(consumer).unwrap();
    service.enqueue([placed]).await;
    let relay = start(Relay::new(&service.outbox, bus));
    let is_logged = async || !log.with("is now a dead letter").is_empty();
    eventually("the event is a dead letter", is_logged).await;
    relay.stop().await;
    log.assert_not_forged("is now a dead letter");

    // The outbox rejects such a type, but another producer can send it through a broker.
    tracing::warn!("the {} has arrived", Message::new("1", FORGED, "{}"));
    log.assert_not_forged("has arrived");
}

async fn a_message_can_be_published_without_an_outbox<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let bus = InProcessBus::new()
        .try_subscribe(consumer(&service, "mail", 1).await)
        .unwrap();
    let message = Message::from_event(&order("tea")).unwrap();
    let failed = bus.publish(&message).await;
    assert!(
        matches!(failed, Err(Failure::Temporary { .. })),
        "{failed:?}"
    );
    assert_eq!(bus.publish(&message).await, Ok(()));
    assert_eq!(bus.publish(&message).await, Ok(()));
    assert_eq!(service.effects("mail tea").await, 1);
    let nobody = InProcessBus::new().publish(&message).await.unwrap_err();
    assert!(nobody.to_string().contains(OrderPlaced::TYPE), "{nobody}");
}
