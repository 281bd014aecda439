//! A consumer calls the handler for the type of an event, and its failures decide what happens to
//! the message.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use idempotent_runtime::{
    Tx,
    messages::{
        Consumer, Delivery, Event, FailedEventFilter, Failure, InProcessBus, Inbox, Message,
        MessageBusSettings, Relay,
    },
};
use idempotent_tests::{log::Log, postgres::proxied, wait::eventually};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use serde::{Deserialize, Serialize};
use sqlx::{Pool, Postgres, SqlitePool};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    message_service::{MessageService, OrderPlaced, TestDatabase, order, start},
    on_both,
};

on_both! {
    each_event_goes_to_its_handler_once
    a_failure_says_whether_a_retry_can_help
    a_handler_that_takes_too_long_has_failed
    a_consumer_forgets_old_messages
}

#[derive(Serialize, Deserialize)]
struct Shipped(String);

impl Event for Shipped {
    const TYPE: &'static str = "order.shipped";

    fn fact(&self) -> Option<String> {
        Some(format!("shipped {}", self.0))
    }
}

async fn billing<DB: TestDatabase>(service: &MessageService<DB>) -> Consumer<DB> {
    let consumer = Consumer::new(service.inbox().await, MessageBusSettings::default());
    consumer
        .unwrap()
        .on(async |placed: Delivery<OrderPlaced>, mut tx| {
            DB::write(&mut tx, &placed.item).await?;
            match &*placed.item {
                "sold out" => Err("no tea".into()),
                "unknown" => Err(Failure::permanent("no such tea")),
                "boom" => panic!("boom"),
                _ => Ok(()),
            }
        })
        .on(async |shipped: Delivery<Shipped>, mut tx| {
            DB::write(&mut tx, &shipped.0).await?;
            Ok(())
        })
}

async fn each_event_goes_to_its_handler_once<DB: TestDatabase>(service: MessageService<DB>) {
    let billing = billing(&service).await;
    // JSON from .NET begins with a byte order mark.
    let placed = Message::new("1", OrderPlaced::TYPE, "\u{feff}{\"item\": \"tea\"}");
    for _ in 0..2 {
        assert_eq!(billing.deliver(&placed).await, Ok(()));
        // Two messages report the same fact.
        let shipped = Message::from_event(&Shipped("milk".to_owned())).unwrap();
        assert_eq!(billing.deliver(&shipped).await, Ok(()));
    }
    assert_eq!(
        (service.effects("tea").await, service.effects("milk").await),
        (1, 1)
    );
}

async fn a_failure_says_whether_a_retry_can_help<DB: TestDatabase>(service: MessageService<DB>) {
    let billing = billing(&service).await;
    let garbled = Message::new("1", OrderPlaced::TYPE, "{\"item\": 4111}");
    let unhandled = Message::new("2", "order.lost", "{}");
    let placed = |item| Message::from_event(&order(item)).unwrap();
    for (message, is_permanent, reason) in [
        (placed("sold out"), false, "no tea"),
        (placed("unknown"), true, "no such tea"),
        (placed("boom"), false, "panicked"),
        // Values from a body must not appear in logs.
        (
            garbled,
            true,
            "not a valid event `order.placed`: unexpected type or value at line 1 column 13",
        ),
        (
            Message::new("3", OrderPlaced::TYPE, "{}"),
            true,
            "missing field `item`",
        ),
        (unhandled, false, "no handler for `order.lost`"),
        (
            Message::new("", OrderPlaced::TYPE, "{\"item\": \"tea\"}"),
            true,
            "the message id is empty",
        ),
    ] {
        let failure = billing.deliver(&message).await.unwrap_err();
        assert_eq!(
            matches!(failure, Failure::Permanent { .. }),
            is_permanent,
            "{failure:?}"
        );
        assert!(failure.to_string().contains(reason), "{failure}");
    }
    let effects = "SELECT count(*) FROM effects WHERE $1 <> ''";
    assert_eq!(service.messages(effects).await, 0);
}

/// A consumer that writes the item, notifies `written`, and then works for this number of
/// milliseconds.
async fn slow<DB: TestDatabase>(pool: &Pool<DB>, takes: u64, written: Arc<Notify>) -> Consumer<DB> {
    let settings = MessageBusSettings::default().handler_timeout(Duration::from_secs(1));
    let inbox = Inbox::new(pool.clone(), "billing").await.unwrap();
    Consumer::new(inbox, settings)
        .unwrap()
        .on(move |placed: Delivery<OrderPlaced>, mut tx| {
            let written = Arc::clone(&written);
            async move {
                DB::write(&mut tx, &placed.item).await?;
                written.notify_one();
                sleep(Duration::from_millis(takes)).await;
                Ok(())
            }
        })
}

async fn a_handler_that_takes_too_long_has_failed<DB: TestDatabase>(service: MessageService<DB>) {
    let message = Message::from_event(&order("tea")).unwrap();
    let late = slow(&service.pool, 60_000, Arc::default()).await;
    match late.deliver(&message).await {
        Err(Failure::Temporary { reason: why, .. }) => {
            assert!(why.contains("`handler_timeout`"), "{why}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(service.effects("tea").await, 0);

    // The time limit does not include the wait for another delivery of the same message.
    let inbox = service.inbox().await;
    let begun = Notify::new();
    let first = inbox.process(&message, async |_| {
        begun.notify_one();
        sleep(Duration::from_millis(1200)).await;
        Err::<(), _>("no tea")
    });
    let soon = slow(&service.pool, 200, Arc::default()).await;
    let second = async {
        begun.notified().await;
        soon.deliver(&message).await
    };
    let (_, second) = tokio::join!(first, second);
    assert_eq!(second, Ok(()));
    assert_eq!(service.effects("tea").await, 1);
}

async fn a_consumer_forgets_old_messages<DB: TestDatabase>(service: MessageService<DB>) {
    billing(&service)
        .await
        .deliver(&Message::from_event(&order("old")).unwrap())
        .await
        .unwrap();
    sleep(Duration::from_millis(3100)).await;
    let inbox = service.inbox().await.retention(Duration::from_secs(3));
    let next = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    let next = next.on(async |_: Delivery<OrderPlaced>, _| Ok(()));
    next.deliver(&Message::from_event(&order("new")).unwrap())
        .await
        .unwrap();
    let known = "SELECT count(*) FROM inbox_messages WHERE event_type = $1";
    assert_eq!(service.messages(known).await, 1);
}

/// The server still executes the statement, which has locked the message.
#[tokio::test]
#[cfg(feature = "servers")]
async fn a_statement_that_was_given_up_does_not_block_its_message() {
    let service = MessageService::postgres().await;
    let settings = MessageBusSettings::default().handler_timeout(Duration::from_secs(1));
    let consumer = Consumer::new(service.inbox().await, settings).unwrap();
    let stuck = consumer.on(async |_: Delivery<OrderPlaced>, mut tx: Tx<Postgres>| {
        sqlx::query("SELECT pg_sleep(60)").execute(&mut *tx).await?;
        Ok(())
    });
    let message = Message::from_event(&order("tea")).unwrap();
    stuck.deliver(&message).await.unwrap_err();
    let next = slow(&service.pool, 0, Arc::default()).await;
    let next = timeout(Duration::from_secs(30), next.deliver(&message)).await;
    assert_eq!(next, Ok(Ok(())));
}

/// PostgreSQL does not notice that the machine of a consumer has died.
#[tokio::test]
#[cfg(feature = "servers")]
async fn a_consumer_that_is_cut_off_does_not_block_its_message() {
    let service = MessageService::postgres().await;
    let (proxy, cut_off) = proxied(&service.url, 10);
    let written = Arc::new(Notify::new());
    let consumer = slow(&cut_off, 60_000, Arc::clone(&written)).await;
    let message = Message::from_event(&order("tea")).unwrap();
    let elsewhere = async {
        written.notified().await;
        proxy.strand();
        let next = slow(&service.pool, 0, Arc::default()).await;
        timeout(Duration::from_secs(30), next.deliver(&message)).await
    };
    let (lost, elsewhere) = tokio::join!(consumer.deliver(&message), elsewhere);
    lost.unwrap_err();
    assert_eq!(elsewhere, Ok(Ok(())));
    assert_eq!(service.effects("tea").await, 1);
}

/// PostgreSQL reports this mistake like a failure of the connection.
#[tokio::test]
#[cfg(feature = "servers")]
async fn a_statement_with_too_few_values_is_no_outage() {
    let service = MessageService::postgres().await;
    let consumer = Consumer::new(service.inbox().await, MessageBusSettings::default()).unwrap();
    let consumer = consumer.on(async |_: Delivery<OrderPlaced>, mut tx: Tx<Postgres>| {
        let insert = sqlx::query("INSERT INTO effects (item) VALUES ($1)");
        insert.execute(&mut *tx).await?;
        Ok(())
    });
    let delivered = consumer
        .deliver(&Message::from_event(&order("tea")).unwrap())
        .await;
    assert!(
        matches!(delivered, Err(Failure::Temporary { .. })),
        "{delivered:?}"
    );
}

/// The other connection waits for the transaction of the handler.
#[tokio::test]
async fn a_write_through_another_connection_to_the_file_is_an_error_that_names_tx() {
    let service = MessageService::sqlite().await;
    let other = SqlitePool::connect(&service.url).await.unwrap();
    let consumer = Consumer::new(service.inbox().await, MessageBusSettings::default()).unwrap();
    let consumer = consumer.on(move |placed: Delivery<OrderPlaced>, _| {
        let other = other.clone();
        async move {
            let mut connection = other.acquire().await?;
            sqlx::raw_sql("PRAGMA busy_timeout = 100")
                .execute(&mut *connection)
                .await?;
            let insert = sqlx::query("INSERT INTO effects (item) VALUES ($1)");
            insert.bind(&placed.item).execute(&mut *connection).await?;
            Ok(())
        }
    });
    match consumer
        .deliver(&Message::from_event(&order("tea")).unwrap())
        .await
    {
        Err(Failure::Temporary { reason: why, .. }) => assert!(why.contains("`Tx`"), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn pauses_grow_until_the_message_is_a_dead_letter() {
    let service = MessageService::sqlite().await;
    let billing = billing(&service).await;
    let mut message = Message::from_event(&order("tea")).unwrap();
    let (failed, outage) = (
        Failure::temporary(String::new()),
        Failure::outage(String::new()),
    );
    let longest_pauses = [&[1, 2, 4, 8, 16, 32, 64, 128, 256][..], &[300; 11]].concat();
    // Even the shortest pauses outlast an outage of half an hour.
    assert!(longest_pauses.iter().sum::<u64>() / 2 >= 30 * 60);
    for longest in longest_pauses {
        assert!(
            billing.count_failure(&mut message, &outage).is_some(),
            "an outage is no failure"
        );
        let pause = billing.count_failure(&mut message, &failed).unwrap();
        let longest = Duration::from_secs(longest);
        assert!(
            pause >= longest / 2 && pause <= longest,
            "{longest:?}: {pause:?}"
        );
    }
    assert_eq!(billing.count_failure(&mut message, &failed), None);

    let mut permanent = Message::from_event(&order("tea")).unwrap();
    assert_eq!(
        billing.count_failure(&mut permanent, &Failure::permanent(String::new())),
        None
    );

    // Without a handler, the message is repeated for an hour, less and less often.
    let mut unhandled = Message::new("1", "order.lost", "{}");
    let next = || billing.count_failure(&mut unhandled, &failed);
    let pauses: Vec<_> = std::iter::from_fn(next).collect();
    let (hour, longest) = (Duration::from_hours(1), Duration::from_secs(30));
    let waited = pauses.iter().sum::<Duration>();
    assert!(waited >= hour && waited < hour + longest, "{waited:?}");
    assert!(
        pauses[..4].iter().sum::<Duration>() < Duration::from_secs(10),
        "{pauses:?}"
    );
    assert!(pauses.len() < 300 && pauses.iter().max().unwrap() <= &longest);
}

#[tokio::test]
async fn two_handlers_for_one_type_of_event_are_an_error() {
    let service = MessageService::sqlite().await;
    let billing = billing(&service)
        .await
        .on(async |_: Delivery<Shipped>, _| Ok(()));
    match billing
        .deliver(&Message::from_event(&order("tea")).unwrap())
        .await
    {
        Err(Failure::Outage { reason: why, .. }) => {
            assert!(why.contains("two handlers for `order.shipped`"), "{why}");
        }
        other => panic!("{other:?}"),
    }
    let error = InProcessBus::new().try_subscribe(billing).unwrap_err();
    assert!(error.to_string().contains("two handlers"), "{error}");
}

#[test]
fn the_outcomes_of_messages_are_counted() {
    let recorder = DebuggingRecorder::new();
    metrics::with_local_recorder(&recorder, || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let service = MessageService::sqlite().await;
            let billing = billing(&service).await;
            for (item, times) in [("tea", 3), ("sold out", 2)] {
                let message = Message::from_event(&order(item)).unwrap();
                for _ in 0..times {
                    billing.deliver(&message).await.ok();
                }
            }
            billing
                .deliver(&Message::new("1", "order.lost", "{}"))
                .await
                .unwrap_err();
        });
    });
    let seen = recorder.snapshotter().snapshot().into_vec().into_iter();
    let seen: BTreeMap<_, _> = seen
        .filter(|(_, _, help, _)| help.is_some())
        .map(|(key, _, _, value)| (key.key().name().to_owned(), value))
        .collect();
    for (name, count) in [
        ("inbox.processed", 1),
        ("inbox.duplicate", 2),
        ("inbox.failed", 2),
        ("inbox.unhandled", 1),
        ("inbox.dead_lettered", 0),
    ] {
        assert_eq!(seen.get(name), Some(&DebugValue::Counter(count)), "{name}");
    }
}

#[tokio::test]
async fn a_dead_letter_has_no_secret_of_a_url() {
    let service = MessageService::sqlite().await;
    let (log, _guard) = Log::begin();
    let consumer = Consumer::new(service.inbox().await, MessageBusSettings::default()).unwrap();
    let consumer = consumer.on(async |_: Delivery<OrderPlaced>, _| {
        Err(Failure::permanent(
            "404 for url (https://mail.example/s3cr3t)",
        ))
    });
    let bus = InProcessBus::new().try_subscribe(consumer).unwrap();
    service
        .enqueue([Message::from_event(&order("tea")).unwrap()])
        .await;
    let relay = start(Relay::new(&service.outbox, bus));
    let is_logged = async || !log.with("is now a dead letter").is_empty();
    eventually("the event is a dead letter", is_logged).await;
    relay.stop().await;

    let failed = service
        .outbox
        .failed_events(&FailedEventFilter::new())
        .await;
    let reason = &failed.unwrap().events[0].last_error;
    assert!(
        reason.ends_with("404 for url (https://mail.example)"),
        "{reason}"
    );
    assert_eq!(log.with("s3cr3t"), [""; 0]);
}
