//! Consumers that are killed while they handle messages.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use idempotent_runtime::messages::{
    Consumer, Delivery, Inbox, MessageBusSettings, NatsSubscription, Outbox, RabbitMqSubscription,
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    process::{Process, arguments, is_listening},
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio::time::sleep;

use crate::{
    broker::{Broker, Running, Source},
    nats::TestStream,
    payments::{Paid, Payments},
    rabbitmq::TestExchange,
};

on_each_broker! {
    each_message_has_one_effect_when_its_consumers_are_killed
    a_message_that_ends_its_consumer_does_not_stop_the_others
    a_message_that_ends_its_consumer_is_the_only_dead_letter
}

/// A message becomes a dead letter after 20 deliveries.
const KILLS: u64 = 18;
const MESSAGES: usize = 100;
/// The handler of this item aborts the process.
const FATAL: &str = "fatal";
/// The handler of this item takes a second.
const SLOW: &str = "slow";

#[derive(Debug, Serialize, Deserialize)]
struct Arguments {
    url: String,
    origin: String,
    queue: String,
    database: String,
}

impl Arguments {
    /// Also creates the table `attempts`.
    async fn new(database: &PostgresDatabase, broker: &mut impl Broker, pool: &PgPool) -> Self {
        let create = "CREATE TABLE attempts (item TEXT NOT NULL)";
        sqlx::query(create).execute(pool).await.unwrap();
        broker.redeliver_soon();
        // The broker deletes the queues in the end.
        drop(broker.source("billing"));
        Self {
            url: broker.url().to_owned(),
            origin: broker.name().to_owned(),
            queue: broker.queue("billing"),
            database: database.url().to_owned(),
        }
    }

    async fn start_consumer(&self) -> Process {
        Process::start("killed::consume_until_the_process_is_killed", self).await
    }
}

#[tokio::test]
#[ignore = "other tests run it in a process of its own"]
async fn consume_until_the_process_is_killed() {
    let arguments: Arguments = arguments();
    if arguments.url.starts_with("nats:") {
        Box::pin(consume::<NatsSubscription>(arguments)).await;
    } else {
        Box::pin(consume::<RabbitMqSubscription>(arguments)).await;
    }
}

async fn consume<S: Source>(arguments: Arguments) {
    let pool = PgPoolOptions::new().max_connections(10);
    let pool = pool.connect(&arguments.database).await.unwrap();
    let inbox = Inbox::new(pool.clone(), "billing").await.unwrap();
    let settings = MessageBusSettings::default().prefetch(5);
    let consumer = Consumer::new(inbox, settings).unwrap();
    let consumer = consumer.on(move |paid: Delivery<Paid>, mut tx| {
        let pool = pool.clone();
        async move {
            // This row stays when the transaction of the message is rolled back.
            let attempt = sqlx::query("INSERT INTO attempts (item) VALUES ($1)");
            attempt.bind(&paid.item).execute(&pool).await?;
            let payment = sqlx::query("INSERT INTO payments (item) VALUES ($1)");
            payment.bind(&paid.item).execute(&mut *tx).await?;
            if paid.item == FATAL {
                std::process::abort();
            }
            if paid.fails > 0 {
                let calls = sqlx::query_scalar("SELECT count(*) FROM attempts WHERE item = $1");
                let calls: i64 = calls.bind(&paid.item).fetch_one(&mut *tx).await?;
                if usize::try_from(calls)? <= paid.fails {
                    return Err("the handler fails at first".into());
                }
            }
            sleep(Duration::from_millis(paid.takes)).await;
            Ok(())
        }
    });
    let source = S::new(&arguments.url, &arguments.queue).unwrap();
    let source = source.bind_all(&arguments.origin).inbox_name("billing");
    // Nobody connects to this address.
    is_listening(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    source
        .run(consumer, std::future::pending::<()>())
        .await
        .unwrap();
}

async fn each_message_has_one_effect_when_its_consumers_are_killed<B: Broker>() {
    let database = PostgresDatabase::new().await;
    let (mut broker, payments) = (B::new().await, Payments::on(database.pool(5)).await);
    let arguments = Arguments::new(&database, &mut broker, &payments.pool).await;

    // A consumer that ran already could handle all messages before the first kill.
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    broker.create_queues("billing", consumer).await;
    for n in 0..MESSAGES {
        broker.publish(&n.to_string(), &paid(&n.to_string())).await;
    }
    let mut running = arguments.start_consumer().await;
    for kill in 0..KILLS {
        let before = attempts(&payments.pool).await;
        eventually("the consumer is running", async || {
            attempts(&payments.pool).await > before || payments.handled().await == MESSAGES
        })
        .await;
        sleep(Duration::from_millis(kill * 37 % 60)).await;
        drop(running);
        running = arguments.start_consumer().await;
    }
    eventually("all messages are handled", async || {
        payments.handled().await == MESSAGES
    })
    .await;
    eventually("all messages are acknowledged", async || {
        broker.len("billing").await == Some(0)
    })
    .await;
    drop(running);

    let mut items = payments.items().await;
    assert_eq!(items.len(), MESSAGES);
    items.dedup();
    assert_eq!(items.len(), MESSAGES, "a message had two effects");
    let attempts = attempts(&payments.pool).await;
    assert!(
        attempts > MESSAGES,
        "no handler was running when its process was killed"
    );
}

/// For example, a handler needs more memory than the machine has.
async fn a_message_that_ends_its_consumer_does_not_stop_the_others<B: Broker>() {
    let database = PostgresDatabase::new().await;
    let (mut broker, payments) = (B::new().await, Payments::on(database.pool(5)).await);
    let arguments = Arguments::new(&database, &mut broker, &payments.pool).await;

    let mut running = arguments.start_consumer().await;
    broker.publish(FATAL, &paid(FATAL)).await;
    for n in 0..20 {
        broker.publish(&n.to_string(), &paid(&n.to_string())).await;
    }
    let mut deaths = 0;
    while payments.handled().await < 20 {
        eventually(
            "the process has ended again, or all messages are handled",
            async || fatal(&payments.pool).await > deaths || payments.handled().await == 20,
        )
        .await;
        deaths += 1;
        drop(running);
        running = arguments.start_consumer().await;
    }
    drop(running);
    assert!(deaths < 60, "{deaths}");
    assert_eq!(payments.items().await.len(), 20);
}

/// The broker counts a delivery for all messages that the process had when it ended.
async fn a_message_that_ends_its_consumer_is_the_only_dead_letter<B: Broker>() {
    assert_only_the_fatal_message_is_a_dead_letter(B::new().await).await;
}

/// A classic queue does not count deliveries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_ends_its_consumer_leaves_a_classic_queue() {
    let mut exchange = TestExchange::new().await;
    exchange.bind("billing", "#", None).await;
    Box::pin(assert_only_the_fatal_message_is_a_dead_letter(exchange)).await;
}

async fn assert_only_the_fatal_message_is_a_dead_letter(mut broker: impl Broker) {
    let database = PostgresDatabase::new().await;
    let payments = Payments::on(database.pool(5)).await;
    let arguments = Arguments::new(&database, &mut broker, &payments.pool).await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    broker.create_queues("billing", consumer).await;
    for (id, item) in [("1", SLOW), ("2", FATAL), ("3", SLOW), ("4", SLOW)] {
        broker.publish(id, &paid(item)).await;
    }

    let dead = async || broker.len("billing.dead").await.unwrap() as usize;
    let is_finished = async || payments.handled().await + dead().await >= 4;
    // The last process is not killed: between its copy and its acknowledgement, a kill would leave
    // two dead letters of one message.
    let mut running = arguments.start_consumer().await;
    while !is_finished().await {
        let deaths = fatal(&payments.pool).await;
        assert!(deaths <= 30, "the message is delivered for ever");
        if running.has_ended() {
            running = arguments.start_consumer().await;
        }
        eventually("the process has ended, or no message is left", async || {
            running.has_ended() || is_finished().await
        })
        .await;
    }
    assert_eq!(payments.items().await, [SLOW; 3]);
    assert_eq!(dead().await, 1);
}

/// Each hundredth event fails once, so the kills also hit the retry stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_events_have_one_effect_each_when_nats_and_the_consumer_are_killed() {
    let database = PostgresDatabase::new().await;
    let mut broker = TestStream::with_own_server().await;
    let payments = Payments::on(database.pool(5)).await;
    let arguments = Arguments::new(&database, &mut broker, &payments.pool).await;
    Outbox::migrate(&payments.pool).await.unwrap();
    let outbox = Outbox::new(payments.pool.clone(), "shop").await.unwrap();
    let mut running = arguments.start_consumer().await;
    broker.until_consumed("billing").await;
    let relay = Running::relay(&outbox, &broker, broker.url());

    let items: Vec<_> = (0..10_000).map(|n| format!("{n:04}")).collect();
    for (round, items) in items.chunks(1000).enumerate() {
        let mut orders = payments.pool.begin().await.unwrap();
        for item in items {
            let paid = Paid {
                item: item.clone(),
                fails: item.ends_with("00").into(),
                ..Paid::default()
            };
            outbox.publish(&mut orders, &paid).await.unwrap();
        }
        orders.commit().await.unwrap();
        if round % 2 == 0 {
            eventually("the relay publishes these events", async || {
                broker.len("shop").await.unwrap() as usize > round * 1000
            })
            .await;
            // Without the position, this round would repeat all earlier rounds. That case has its
            // own tests in `nats::position`.
            broker.crash_and_keep_position("billing").await;
        }
        eventually("the consumer handles these events", async || {
            payments.handled().await > round * 1000
        })
        .await;
        running.kill().await;
        running = arguments.start_consumer().await;
    }
    eventually("all events are handled", async || {
        payments.handled().await == items.len()
    })
    .await;
    eventually("all events are acknowledged", async || {
        broker.len("billing").await == Some(0)
    })
    .await;
    relay.end().await;
    assert!(
        payments.items().await == items,
        "an event had no effect or two"
    );
    assert_eq!(broker.len("billing.dead").await, Some(0));
    assert!(
        attempts(&payments.pool).await > 10_100,
        "no handler was running when its process was killed"
    );
}

fn paid(item: &str) -> String {
    let takes = if item == SLOW { 1000 } else { 50 };
    let paid = Paid {
        item: item.to_owned(),
        takes,
        ..Paid::default()
    };
    paid.json()
}

async fn fatal(pool: &PgPool) -> i64 {
    let attempts = sqlx::query_scalar("SELECT count(*) FROM attempts WHERE item = $1");
    attempts.bind(FATAL).fetch_one(pool).await.unwrap()
}

async fn attempts(pool: &PgPool) -> usize {
    let attempts = sqlx::query_scalar("SELECT count(*) FROM attempts");
    let attempts: i64 = attempts.fetch_one(pool).await.unwrap();
    usize::try_from(attempts).unwrap()
}
