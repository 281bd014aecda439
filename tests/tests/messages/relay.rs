//! Relays publish the messages of the outbox, and delete them when the broker has accepted them.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::join_all;
use idempotent_runtime::messages::{
    FailedEventFilter, Failure, Message, Outbox, Outcome, Publisher, Relay,
};
use idempotent_tests::{http::until, log::Log, wait::eventually};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use sqlx::{PgPool, Postgres};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    broker::Broker,
    message_service::{MessageService, TestDatabase, message, numbered, start},
    on_both,
};

on_both! {
    three_relays_publish_each_message_once
    a_message_is_published_soon_after_its_commit
    a_relay_publishes_only_the_messages_of_its_namespace
    slow_messages_do_not_delay_the_others
    a_slow_batch_does_not_delay_other_event_types
    a_message_that_no_queue_receives_is_published_again_later
    a_message_that_is_never_accepted_is_a_dead_letter
    a_row_that_cannot_be_read_is_a_dead_letter
    a_message_above_the_size_limit_is_rejected
    a_publisher_that_panics_delays_only_the_message_that_it_panics_at
    large_messages_are_published_a_few_at_a_time
    a_lease_lasts_as_long_as_the_broker_needs
    a_relay_deletes_nothing_after_its_lease
    another_relay_publishes_what_a_dead_one_was_publishing
    a_shutdown_finishes_what_has_begun
    a_shutdown_publishes_the_last_messages
    dead_letters_are_removed_after_their_retention
}

async fn three_relays_publish_each_message_once<DB: TestDatabase>(service: MessageService<DB>) {
    let broker = Broker::new().slow(Duration::from_millis(20));
    service.enqueue(numbered(500)).await;
    let mut relays = Vec::new();
    for _ in 0..3 {
        let outbox = service.outbox_elsewhere().await;
        relays.push(start(
            Relay::new(&outbox, broker.clone())
                .try_batch_size(20)
                .unwrap(),
        ));
    }
    service.until_left(0).await;
    for relay in relays {
        relay.stop().await;
    }
    let ids: HashSet<_> = broker
        .messages()
        .into_iter()
        .map(|message| message.id)
        .collect();
    assert_eq!((broker.sent().len(), ids.len()), (500, 500));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn each_message_is_published_once_with_serializable_transactions() {
    three_relays_publish_each_message_once(MessageService::serializable().await).await;
}

async fn a_message_is_published_soon_after_its_commit<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let relay = Relay::new(&service.outbox, Broker::new())
        .try_poll_interval(Duration::from_mins(10))
        .unwrap();
    let relay = start(relay);
    // The relay waits for new messages now.
    sleep(Duration::from_millis(200)).await;
    let mut transaction = service.begin().await;
    service
        .outbox
        .publish_message(&mut transaction, &message("tea"))
        .await
        .unwrap();
    sleep(Duration::from_millis(300)).await;
    transaction.commit().await.unwrap();
    let committed = Instant::now();
    service.until_left(0).await;
    assert!(
        committed.elapsed() < Duration::from_secs(5),
        "{:?}",
        committed.elapsed()
    );
    relay.stop().await;
    // A relay also finds the messages of other processes.
    let elsewhere = service.outbox_elsewhere().await;
    let relay = start(
        Relay::new(&elsewhere, Broker::new())
            .try_poll_interval(Duration::from_millis(100))
            .unwrap(),
    );
    sleep(Duration::from_millis(500)).await;
    service.enqueue([message("tea")]).await;
    service.until_left(0).await;
    relay.stop().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_message_wakes_an_idle_relay() {
    let service = MessageService::sqlite().await;
    let relay = Relay::new(&service.outbox, Broker::new());
    let relay = start(relay.try_poll_interval(Duration::from_hours(1)).unwrap());
    // An idle relay doubles its pauses, so it polls after 8 s and then after 16 s.
    sleep(Duration::from_secs(10)).await;
    service.enqueue([message("tea")]).await;
    timeout(Duration::from_secs(5), service.until_left(0))
        .await
        .unwrap();
    relay.stop().await;
}

/// Two services share a table.
async fn a_relay_publishes_only_the_messages_of_its_namespace<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let others = Outbox::new(service.pool.clone(), "others").await.unwrap();
    let broker = Broker::new();
    let relay = start(
        Relay::new(&others, broker.clone())
            .try_poll_interval(Duration::from_millis(10))
            .unwrap(),
    );
    service.enqueue([message("tea")]).await;
    sleep(Duration::from_millis(500)).await;
    relay.stop().await;
    assert!(broker.sent().is_empty());
}

async fn slow_messages_do_not_delay_the_others<DB: TestDatabase>(service: MessageService<DB>) {
    let broker = Broker::new().slow(Duration::from_secs(5)).only_for("slow");
    let messages = ["slow", "slow", "slow", "slow", "slow", "slow", "quick"].map(message);
    service.enqueue(messages).await;
    let relay = start(
        Relay::new(&service.outbox, broker.clone())
            .try_batch_size(1)
            .unwrap(),
    );
    until(|| !broker.accepted().is_empty()).await;
    assert_eq!(broker.accepted(), ["quick"]);
    relay.stop().await;
    assert_eq!((broker.sent().len(), service.left().await), (7, 0));
}

async fn a_slow_batch_does_not_delay_other_event_types<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::new().slow(Duration::from_mins(10)).only_for("slow");
    let slow = Message::new("slow", "order.archived", "slow");
    service.enqueue([message("a"), slow, message("b")]).await;
    let relay = start(Relay::new(&service.outbox, broker.in_batches()));
    service.until_left(0).await;
    relay.abort().await;
}

async fn a_message_that_no_queue_receives_is_published_again_later<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let begun = Instant::now();
    let broker = Broker::answering(move |message| {
        if &message.body[..] == b"odd" && begun.elapsed() < Duration::from_secs(3) {
            return Err(Failure::temporary("no queue"));
        }
        Ok(())
    });
    service.enqueue(["odd", "even", "even"].map(message)).await;
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until_left(1).await;
    let waits = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NULL AND last_error = 'no queue'";
    service.until(waits, 1).await;
    service.until_left(0).await;
    relay.stop().await;
    let sent = broker.sent().iter().filter(|body| *body == "odd").count();
    assert!((2..=7).contains(&sent), "the pauses grow: {sent}");
    assert_eq!(broker.accepted(), ["even", "even", "odd"]);
}

const DEAD: &str = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NOT NULL AND last_error = 'too large'";

async fn a_message_that_is_never_accepted_is_a_dead_letter<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::answering(|message| {
        if &message.body[..] == b"large" {
            // No database can store the character NUL.
            return Err(Failure::permanent("too \0large"));
        }
        Ok(())
    });
    service.enqueue(["large", "small"].map(message)).await;
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until(DEAD, 1).await;
    service.enqueue([message("small")]).await;
    service.until_left(1).await;
    relay.stop().await;
    assert_eq!(broker.sent(), ["large", "small", "small"]);

    // An operator publishes the message again.
    service
        .run("UPDATE outbox_messages SET dead_at = NULL")
        .await;
    let relay = start(Relay::new(&service.outbox, Broker::new()));
    service.until_left(0).await;
    relay.stop().await;
}

async fn a_row_that_cannot_be_read_is_a_dead_letter<DB: TestDatabase>(service: MessageService<DB>) {
    service.enqueue(["bad", "good"].map(message)).await;
    service
        .run(r#"UPDATE outbox_messages SET headers = '["secret"]' WHERE id = 1"#)
        .await;
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until_left(1).await;
    relay.stop().await;
    assert_eq!(broker.sent(), ["good"]);
    let dead = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND dead_at IS NOT NULL AND last_error LIKE '%headers%'";
    assert_eq!(service.messages(dead).await, 1);
    let quoted =
        "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND last_error LIKE '%secret%'";
    assert_eq!(service.messages(quoted).await, 0);
}

/// SQLite stores any value in any column.
#[tokio::test]
async fn rows_with_wrong_types_are_dead_letters_that_can_be_discarded() {
    let service = MessageService::sqlite().await;
    service.enqueue(["1", "2", "3", "good"].map(message)).await;
    service
        .run(
            "UPDATE outbox_messages SET body = 17 WHERE id = 1;
        UPDATE outbox_messages SET message_id = x'ff', ordering_key = x'ff' WHERE id = 2;
        UPDATE outbox_messages SET message_id = CAST(x'ff' AS TEXT) WHERE id = 3",
        )
        .await;
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until_left(3).await;
    relay.stop().await;
    assert_eq!(broker.sent(), ["good"]);
    assert_eq!(service.outbox.stats().await.unwrap().dead, 3);
    let failed = service
        .outbox
        .failed_events(&FailedEventFilter::new())
        .await;
    let events = failed.unwrap().events;
    let reasons = ["body", "message_id", "message_id"];
    for (event, reason) in events.iter().zip(reasons) {
        assert!(event.last_error.contains(reason), "{event:?}");
    }
    let ids: Vec<_> = events.iter().map(|event| event.id).collect();
    assert_eq!(service.outbox.discard(&ids).await.unwrap().len(), 3);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_row_above_the_size_limit_is_a_dead_letter() {
    let service = MessageService::postgres().await;
    service.enqueue(["large", "good"].map(message)).await;
    service
        .run("UPDATE outbox_messages SET body = repeat('x', (64 << 20) + 1)::bytea WHERE id = 1")
        .await;
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    let dead = "SELECT count(dead_at) FROM outbox_messages WHERE event_type = $1 AND last_error LIKE '%64 MiB%'";
    service.until(dead, 1).await;
    service.until_left(1).await;
    relay.stop().await;
    assert_eq!(broker.sent(), ["good"]);
}

async fn a_message_above_the_size_limit_is_rejected<DB: TestDatabase>(service: MessageService<DB>) {
    let large = Message::new("large", "order.placed", vec![0; (64 << 20) + 1]);
    let mut transaction = service.begin().await;
    let sent = service
        .outbox
        .publish_message(&mut transaction, &large)
        .await;
    assert!(sent.unwrap_err().to_string().contains("64 MiB"));
    assert!(service.outbox.statement(&large).is_err());
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_backlog_needs_no_commit_for_each_message() {
    let service = MessageService::postgres().await;
    service.enqueue(numbered(1000)).await;
    service
        .run(
            "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO effects VALUES (TG_OP); RETURN NULL; END';
        CREATE TRIGGER note AFTER DELETE ON outbox_messages EXECUTE FUNCTION note()",
        )
        .await;
    let broker = Broker::new().slow(Duration::from_millis(5));
    let relay = start(Relay::new(&service.outbox, broker));
    service.until_left(0).await;
    relay.stop().await;
    let deletes = service.effects("DELETE").await;
    assert!(deletes < 30, "{deletes}");
}

/// The trigger stands for another relay, which has the row locked during the first `DELETE`.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_message_whose_row_is_locked_for_a_moment_is_published_once() {
    let service = MessageService::postgres().await;
    let skip_once = "CREATE SEQUENCE deletes;
        CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER skip BEFORE DELETE ON outbox_messages
            FOR EACH ROW WHEN (nextval('deletes') = 1) EXECUTE FUNCTION skip()";
    service.run(skip_once).await;
    service.enqueue([message("tea")]).await;
    let broker = Broker::new();
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(broker.accepted(), ["tea"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn each_failure_is_stored_once_if_one_row_is_locked_for_a_moment() {
    let service = MessageService::postgres().await;
    let skip_once = "CREATE SEQUENCE failures;
        CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER skip BEFORE UPDATE OF dead_at ON outbox_messages
            FOR EACH ROW WHEN (nextval('failures') = 1) EXECUTE FUNCTION skip()";
    service.run(skip_once).await;
    service.enqueue(numbered(2)).await;
    let broker = Broker::answering(|_| Err(Failure::permanent("too large")));
    Relay::new(&service.outbox, broker).run(async {}).await;
    let dead = "SELECT count(dead_at) FROM outbox_messages WHERE event_type = $1 AND attempts = 1";
    service.until(dead, 2).await;
}

/// The relay renews no lease while it retries, so other messages would lose theirs.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_slow_database_gets_only_one_retry_for_a_locked_row() {
    let service = MessageService::postgres().await;
    let skip_slowly = "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO effects VALUES (TG_OP); PERFORM pg_sleep(0.3); RETURN NULL; END';
        CREATE TRIGGER skip BEFORE DELETE ON outbox_messages FOR EACH ROW EXECUTE FUNCTION skip()";
    service.run(skip_slowly).await;
    service.enqueue([message("tea")]).await;
    Relay::new(&service.outbox, Broker::new())
        .run(async {})
        .await;
    assert_eq!(service.effects("DELETE").await, 2);
}

#[tokio::test]
async fn a_failure_that_is_not_stored_is_logged() {
    let (log, _guard) = Log::begin();
    let service = MessageService::sqlite().await;
    let skip = "CREATE TRIGGER skip BEFORE UPDATE OF dead_at ON outbox_messages
        BEGIN SELECT RAISE(IGNORE); END";
    service.run(skip).await;
    service.enqueue([message("tea")]).await;
    let broker = Broker::answering(|_| Err(Failure::permanent("too large")));
    Relay::new(&service.outbox, broker).run(async {}).await;
    assert_eq!(log.with("has not confirmed the failure").len(), 1);
}

/// A trigger or a policy of row security can skip rows without an error.
#[tokio::test]
async fn a_published_message_that_is_not_deleted_is_logged() {
    let (log, _guard) = Log::begin();
    let service = MessageService::sqlite().await;
    service
        .run("CREATE TRIGGER keep BEFORE DELETE ON outbox_messages BEGIN SELECT RAISE(IGNORE); END")
        .await;
    service.enqueue([message("tea")]).await;
    Relay::new(&service.outbox, Broker::new())
        .run(async {})
        .await;
    assert_eq!(log.with("has not confirmed the deletion").len(), 1);
}

async fn a_publisher_that_panics_delays_only_the_message_that_it_panics_at<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let broker = Broker::answering(|message| {
        assert_ne!(&message.body[..], b"3", "boom");
        Ok(())
    });
    service.enqueue(numbered(10)).await;
    let relay = start(
        Relay::new(&service.outbox, broker)
            .try_poll_interval(Duration::from_millis(10))
            .unwrap(),
    );
    service.until_left(1).await;
    let waits = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND leased_by IS NULL AND last_error LIKE '%panicked%'";
    service.until(waits, 1).await;
    relay.stop().await;
}

/// A publisher that keeps the size of the largest batch.
#[derive(Clone, Default)]
struct LargestBatch(Arc<AtomicUsize>);

#[async_trait]
impl Publisher for LargestBatch {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        let size = messages.iter().map(|message| message.body.len()).sum();
        self.0.fetch_max(size, Ordering::Relaxed);
        Ok(vec![Ok(()); messages.len()])
    }

    fn prefers_batches(&self) -> bool {
        true
    }
}

async fn large_messages_are_published_a_few_at_a_time<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    const SIZE: usize = 3 << 20;
    service
        .enqueue((0..12).map(|_| message("x".repeat(SIZE))))
        .await;
    let publisher = LargestBatch::default();
    let relay = start(Relay::new(&service.outbox, publisher.clone()));
    service.until_left(0).await;
    relay.stop().await;
    let largest = publisher.0.load(Ordering::Relaxed);
    assert!((2 * SIZE..=4 * SIZE).contains(&largest), "{largest}");
}

async fn a_lease_lasts_as_long_as_the_broker_needs<DB: TestDatabase>(service: MessageService<DB>) {
    let broker = Broker::new().slow(Duration::from_secs(4));
    service.enqueue(numbered(10)).await;
    let mut relays = Vec::new();
    for _ in 0..2 {
        let outbox = service.outbox_elsewhere().await;
        let relay = Relay::new(&outbox, broker.clone())
            .try_lease(Duration::from_millis(1500))
            .unwrap();
        relays.push(start(
            relay.try_poll_interval(Duration::from_millis(50)).unwrap(),
        ));
    }
    service.until_left(0).await;
    for relay in relays {
        relay.stop().await;
    }
    assert_eq!(broker.sent().len(), 10);
}

async fn a_relay_deletes_nothing_after_its_lease<DB: TestDatabase>(service: MessageService<DB>) {
    let late = Broker::new().slow(Duration::from_secs(1));
    service.enqueue([message("tea")]).await;
    let relay = start(Relay::new(&service.outbox, late.clone()));
    until(|| !late.sent().is_empty()).await;
    // The lease is over, and another relay may have the message.
    service
        .run("UPDATE outbox_messages SET leased_by = NULL")
        .await;
    relay.stop().await;
    assert_eq!((late.accepted().len(), service.left().await), (1, 1));
}

async fn another_relay_publishes_what_a_dead_one_was_publishing<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let hangs = Broker::new().slow(Duration::from_mins(10));
    service.enqueue([message("tea")]).await;
    let relay = Relay::new(&service.outbox, hangs.clone())
        .try_lease(Duration::from_millis(300))
        .unwrap();
    let relay = start(relay);
    until(|| !hangs.sent().is_empty()).await;
    relay.abort().await;
    let relay = start(Relay::new(&service.outbox, Broker::new()));
    service.until_left(0).await;
    relay.stop().await;
}

async fn a_shutdown_finishes_what_has_begun<DB: TestDatabase>(service: MessageService<DB>) {
    let broker = Broker::new().slow(Duration::from_millis(500));
    service.enqueue(numbered(200)).await;
    let relay = start(
        Relay::new(&service.outbox, broker.clone())
            .try_batch_size(5)
            .unwrap(),
    );
    until(|| !broker.sent().is_empty()).await;
    relay.stop().await;
    let sent = broker.sent().len();
    assert!((5..200).contains(&sent), "{sent}");
    assert_eq!(service.left().await, 200 - i64::try_from(sent).unwrap());
    // Another relay can publish the other messages at once.
    let leased =
        "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND leased_by IS NOT NULL";
    assert_eq!(service.messages(leased).await, 0);
}

/// The relay was woken before the commit, and looks for messages only rarely now.
async fn a_shutdown_publishes_the_last_messages<DB: TestDatabase>(service: MessageService<DB>) {
    let relay = start(
        Relay::new(&service.outbox, Broker::new())
            .try_poll_interval(Duration::from_mins(10))
            .unwrap(),
    );
    let mut transaction = service.begin().await;
    service
        .outbox
        .publish_message(&mut transaction, &message("tea"))
        .await
        .unwrap();
    sleep(Duration::from_millis(700)).await;
    transaction.commit().await.unwrap();
    relay.stop().await;
    assert_eq!(service.left().await, 0);
}

async fn dead_letters_are_removed_after_their_retention<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    // These are more rows than one purge removes.
    service.enqueue(numbered(601)).await;
    service
        .run("UPDATE outbox_messages SET dead_at = enqueued_at WHERE id > 1")
        .await;
    let relay = start(Relay::new(&service.outbox, Broker::new()));
    service.until_left(600).await;
    sleep(Duration::from_millis(200)).await;
    relay.stop().await;
    assert_eq!(service.left().await, 600);
    let relay = Relay::new(&service.outbox, Broker::new()).dead_retention(Duration::ZERO);
    let relay = start(relay);
    service.until_left(0).await;
    relay.stop().await;
}

#[test]
fn messages_are_counted() {
    let recorder = DebuggingRecorder::new();
    metrics::with_local_recorder(&recorder, || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let service = MessageService::sqlite().await;
            let broker = Broker::answering(|message| {
                if &message.body[..] == b"0" {
                    return Err(Failure::temporary("no queue"));
                }
                Ok(())
            });
            service.enqueue(numbered(4)).await;
            service
                .run("UPDATE outbox_messages SET enqueued_at = enqueued_at - 60000")
                .await;
            let relay = start(Relay::new(&service.outbox, broker));
            service.until_left(1).await;
            relay.stop().await;
            // A relay counts the waiting messages at its start.
            service
                .run("UPDATE outbox_messages SET due_at = due_at + 600000")
                .await;
            let relay = start(Relay::new(&service.outbox, Broker::new()));
            sleep(Duration::from_secs(1)).await;
            relay.stop().await;
        });
    });
    let seen = recorder.snapshotter().snapshot().into_vec().into_iter();
    let seen: BTreeMap<_, _> = seen
        .map(|(key, _, help, value)| {
            assert!(help.is_some(), "{key:?}");
            (key.key().name().to_owned(), value)
        })
        .collect();
    assert_eq!(seen["outbox.published"], DebugValue::Counter(3));
    assert!(matches!(seen["outbox.failed"], DebugValue::Counter(1..)));
    assert_eq!(seen["outbox.pending"], DebugValue::Gauge(1.0.into()));
    let DebugValue::Gauge(lag) = seen["outbox.lag"] else {
        panic!("a gauge")
    };
    assert!((60.0..100.0).contains(&lag.into_inner()), "{lag}");
}

/// Without this gauge, a restart during an outage would end the alert `OutboxRelayStalled`.
#[test]
fn a_relay_that_cannot_count_its_messages_reports_its_start() {
    let recorder = DebuggingRecorder::new();
    metrics::with_local_recorder(&recorder, || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let service = MessageService::sqlite().await;
            service.run("DROP TABLE outbox_messages").await;
            Relay::new(&service.outbox, Broker::new())
                .run(async {})
                .await;
        });
    });
    let mut seen = recorder.snapshotter().snapshot().into_vec().into_iter();
    assert!(seen.any(|(key, ..)| key.key().name() == "outbox.counted_at"));
}

#[test]
fn a_wrong_set_up_is_logged_and_counted() {
    let (log, _guard) = Log::begin();
    let recorder = DebuggingRecorder::new();
    let errors = || {
        let seen = recorder.snapshotter().snapshot().into_vec();
        seen.into_iter().any(|(key, .., value)| {
            key.key().name() == "idempotency.background_errors"
                && key.key().labels().any(|label| label.value() == "relay")
                && value != DebugValue::Counter(0)
        })
    };
    metrics::with_local_recorder(&recorder, || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let service = MessageService::sqlite().await;
            service.enqueue([message("tea")]).await;
            let broker = Broker::answering(|_| Err(Failure::outage("wrong password")));
            Relay::new(&service.outbox, broker).run(async {}).await;
            assert!(errors());
            assert!(log.with("wrong password")[0].starts_with("WARN"));

            service.run("DROP TABLE outbox_messages").await;
            let is_logged = until(|| {
                let logged = log.with("no such table");
                let warnings = logged.iter().filter(|line| line.starts_with("WARN the"));
                // One warning is about publishing, and one about the gauges.
                warnings.count() == 2
            });
            Relay::new(&service.outbox, Broker::new())
                .run(is_logged)
                .await;
            assert!(errors());
        });
    });
}

/// The handlers of the service may use the whole pool for a long time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_relay_works_while_the_pool_is_full() {
    let service = MessageService::postgres().await;
    service.enqueue([message("tea")]).await;
    let elsewhere = PgPool::connect(&service.url).await.unwrap();
    let connections = join_all((0..20).map(|_| service.pool.acquire())).await;
    let relay = start(Relay::new(&service.outbox, Broker::new()));
    let count = "SELECT count(*) FROM outbox_messages WHERE event_type = $1";
    let left = async || Postgres::number(&elsewhere, count, "order.placed").await;
    eventually("the message is published and deleted", async || {
        left().await == 0
    })
    .await;
    drop(connections);
    relay.stop().await;
}

/// For example, somebody has left a transaction open in `psql`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_leased_row_that_another_program_locks_holds_up_no_other() {
    let service = MessageService::postgres().await;
    let broker = Broker::new().slow(Duration::from_secs(1));
    service.enqueue([message("tea")]).await;
    let relay = start(Relay::new(&service.outbox, broker));
    let mut lock = service.begin().await;
    eventually("the leased row is locked", async || {
        let select = "SELECT FROM outbox_messages WHERE leased_by IS NOT NULL FOR UPDATE";
        let row = sqlx::query(select).fetch_optional(&mut *lock).await;
        row.unwrap().is_some()
    })
    .await;

    sleep(Duration::from_secs(2)).await;
    service.enqueue(numbered(3)).await;
    service.until_left(1).await;
    lock.rollback().await.unwrap();
    relay.stop().await;
}
