//! An event that kills its process, and healthy events whose relay ends for another reason.

use std::{
    fs::{self, OpenOptions},
    future::pending,
    io::Write as _,
    path::PathBuf,
    process::abort,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::{
    messages::{
        Consumer, Delivery, FailedEventFilter, FailedState, InProcessBus, Message,
        MessageBusSettings, NoopInbox, Outbox, Relay,
    },
    store::SqlDatabase,
};
use idempotent_tests::{
    http::until,
    process::{Process, arguments, is_listening},
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, Pool, SqlitePool};
use tokio::time::sleep;

use crate::{
    broker::Broker,
    message_service::{MessageService, OrderPlaced, TestDatabase, message, order, start},
    on_both,
};

on_both! {
    an_event_that_kills_its_process_becomes_a_dead_letter
    two_kills_are_no_failure_of_an_event
    a_shutdown_is_no_failure_of_an_event
    a_slow_suspect_does_not_stop_new_events
}

#[derive(Serialize, Deserialize)]
struct Arguments {
    database: String,
    /// A file with a line for each run of the handler.
    runs: PathBuf,
}

fn quick_relay<DB: SqlDatabase>(relay: Relay<DB>) -> Relay<DB> {
    let relay = relay.try_lease(Duration::from_millis(300)).unwrap();
    relay.try_poll_interval(Duration::from_millis(20)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn handle_until_an_event_aborts_the_process() {
    async fn run<DB: SqlDatabase>(pool: Pool<DB>, runs: PathBuf) {
        let outbox = Outbox::new(pool.clone(), "tests").await.unwrap();
        let settings = MessageBusSettings::default()
            .min_backoff(Duration::from_millis(10))
            .retry_limit(1);
        let consumer = Consumer::new(NoopInbox::new(pool, "mail").unwrap(), settings).unwrap();
        let consumer = consumer.on(move |placed: Delivery<OrderPlaced>, _| {
            let mut file = OpenOptions::new().append(true).open(&runs).unwrap();
            let line = format!("{}\n", placed.item);
            file.write_all(line.as_bytes()).unwrap();
            async move {
                sleep(Duration::from_millis(10)).await;
                if placed.item == "deadly" {
                    abort();
                }
                Ok(())
            }
        });
        let relay = Relay::new(
            &outbox,
            InProcessBus::new().try_subscribe(consumer).unwrap(),
        );
        quick_relay(relay).run(pending::<()>()).await;
    }
    let Arguments { database, runs } = arguments();
    // Nobody connects to this process.
    is_listening("127.0.0.1:9".parse().unwrap());
    if database.starts_with("postgres") {
        run(PgPool::connect(&database).await.unwrap(), runs).await;
    } else {
        run(SqlitePool::connect(&database).await.unwrap(), runs).await;
    }
}

async fn an_event_that_kills_its_process_becomes_a_dead_letter<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let event = |item| Message::from_event(&order(item)).unwrap();
    service
        .enqueue([
            event("tea"),
            event("deadly").ordered_by("ada"),
            event("milk").ordered_by("bob"),
            event("sugar"),
            event("later").ordered_by("ada"),
        ])
        .await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let arguments = Arguments {
        database: service.url.clone(),
        runs: file.path().to_owned(),
    };
    let mut crashes = 0;
    while service.left().await > 1 {
        assert!(crashes <= 4, "the process crashes again and again");
        let test = "deadly_event::handle_until_an_event_aborts_the_process";
        let mut process = Process::start(test, &arguments).await;
        eventually("the process crashes or finishes its work", async || {
            process.has_ended() || service.left().await == 1
        })
        .await;
        crashes += usize::from(process.has_ended());
    }

    // Two crashes make a suspect, which gets a first attempt and one retry.
    let runs = fs::read_to_string(file.path()).unwrap();
    let count = |item| runs.lines().filter(|line| *line == item).count();
    assert_eq!((crashes, count("deadly")), (4, 4), "{runs}");
    for item in ["tea", "milk", "sugar"] {
        assert!((1..=3).contains(&count(item)), "{runs}");
    }
    let after_deadly = runs.rsplit("deadly").next().unwrap();
    assert!(count("later") == 1 && after_deadly.contains("later"));

    let failed = service
        .outbox
        .failed_events(&FailedEventFilter::new())
        .await;
    let [dead] = &failed.unwrap().events[..] else {
        panic!("one event has failed")
    };
    assert_eq!((dead.state, dead.attempts), (FailedState::Dead, 4));
    assert!(dead.last_error.contains("crash"), "{dead:?}");
    assert_eq!(service.outbox.discard(&[dead.id]).await.unwrap(), [dead.id]);
}

/// Ends two relays without a shutdown, while they publish the events in the outbox.
async fn kill_two_relays<DB: TestDatabase>(service: &MessageService<DB>) {
    for _ in 0..2 {
        let hangs = Broker::new().slow(Duration::from_mins(10));
        let relay = start(quick_relay(Relay::new(&service.outbox, hangs.clone())));
        until(|| !hangs.sent().is_empty()).await;
        relay.abort().await;
    }
}

async fn two_kills_are_no_failure_of_an_event<DB: TestDatabase>(service: MessageService<DB>) {
    service
        .enqueue([Message::from_event(&order("tea")).unwrap()])
        .await;
    kill_two_relays(&service).await;
    let settings = MessageBusSettings::default().retry_limit(0);
    let consumer = Consumer::new(service.inbox().await, settings).unwrap();
    let consumer = consumer.on(async |placed: Delivery<OrderPlaced>, mut tx| {
        Ok(DB::write(&mut tx, &placed.item).await?)
    });
    let bus = InProcessBus::new().try_subscribe(consumer).unwrap();
    let relay = start(Relay::new(&service.outbox, bus));
    service.until_left(0).await;
    relay.stop().await;
    assert_eq!(service.effects("tea").await, 1);
}

/// The handler is still running when the time for the shutdown is over.
async fn a_shutdown_is_no_failure_of_an_event<DB: TestDatabase>(service: MessageService<DB>) {
    service
        .enqueue([Message::from_event(&order("tea")).unwrap()])
        .await;
    let runs = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&runs);
    let settings = MessageBusSettings::default().retry_limit(0);
    let consumer = Consumer::new(service.inbox().await, settings).unwrap();
    let consumer = consumer.on(move |_: Delivery<OrderPlaced>, _| {
        counted.fetch_add(1, Ordering::Relaxed);
        pending()
    });
    let relay = Relay::new(
        &service.outbox,
        InProcessBus::new().try_subscribe(consumer).unwrap(),
    );
    let relay = start(relay.try_lease(Duration::from_secs(6)).unwrap());
    until(|| runs.load(Ordering::Relaxed) == 1).await;
    relay.stop().await;
    let released = "SELECT count(*) FROM outbox_messages WHERE event_type = $1 AND leased_by IS NULL AND failures = 0 AND dead_at IS NULL";
    assert_eq!(service.messages(released).await, 1);
}

async fn a_slow_suspect_does_not_stop_new_events<DB: TestDatabase>(service: MessageService<DB>) {
    service.enqueue([message("slow")]).await;
    kill_two_relays(&service).await;
    let broker = Broker::new().slow(Duration::from_mins(10)).only_for("slow");
    let relay = start(Relay::new(&service.outbox, broker.clone()));
    until(|| !broker.sent().is_empty()).await;
    service.enqueue([message("quick")]).await;
    service.until_left(1).await;
    relay.abort().await;
}
