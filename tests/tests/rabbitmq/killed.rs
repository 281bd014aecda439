//! Consumers that are killed while they handle messages.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use idempotent_runtime::{
    MessageBusSettings,
    messages::{Consumer, Delivery, Inbox, RabbitMq},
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
    exchange::TestExchange,
    payments::{Paid, Payments, paid},
};

/// RabbitMQ makes a message a dead letter after 20 deliveries.
const KILLS: u64 = 18;
const MESSAGES: usize = 100;
/// The handler of this item aborts the process.
const FATAL: &str = "fatal";
/// The handler of this item takes a second.
const SLOW: &str = "slow";

#[derive(Debug, Serialize, Deserialize)]
struct Arguments {
    broker: String,
    exchange: String,
    queue: String,
    database: String,
}

impl Arguments {
    /// Also creates the table `attempts`.
    async fn new(database: &PostgresDatabase, exchange: &mut TestExchange, pool: &PgPool) -> Self {
        let create = "CREATE TABLE attempts (item TEXT NOT NULL)";
        sqlx::query(create).execute(pool).await.unwrap();
        // The exchange deletes the queues in the end.
        drop(exchange.rabbit("billing"));
        Self {
            broker: exchange.url().to_owned(),
            exchange: exchange.name().to_owned(),
            queue: exchange.queue("billing"),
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
            let millis = if paid.item == SLOW { 1000 } else { 50 };
            sleep(Duration::from_millis(millis)).await;
            Ok(())
        }
    });
    let rabbit = RabbitMq::new(&arguments.broker, arguments.queue).unwrap();
    let rabbit = rabbit.bind(arguments.exchange, "#");
    // Nobody connects to this address.
    is_listening(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    rabbit
        .run(consumer, std::future::pending::<()>())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_message_has_one_effect_when_its_consumers_are_killed() {
    let database = PostgresDatabase::new().await;
    let (mut exchange, payments) = (
        TestExchange::new().await,
        Payments::on(database.pool(5)).await,
    );
    let arguments = Arguments::new(&database, &mut exchange, &payments.pool).await;

    let mut running = arguments.start_consumer().await;
    for n in 0..MESSAGES {
        exchange
            .publish(&n.to_string(), &paid(&n.to_string()))
            .await;
    }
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
        exchange.len("billing").await == Some(0)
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
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_ends_its_consumer_does_not_stop_the_others() {
    let database = PostgresDatabase::new().await;
    let (mut exchange, payments) = (
        TestExchange::new().await,
        Payments::on(database.pool(5)).await,
    );
    let arguments = Arguments::new(&database, &mut exchange, &payments.pool).await;

    let mut running = arguments.start_consumer().await;
    exchange.publish(FATAL, &paid(FATAL)).await;
    for n in 0..20 {
        exchange
            .publish(&n.to_string(), &paid(&n.to_string()))
            .await;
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

/// RabbitMQ counts a delivery for all messages that the process had when it ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_ends_its_consumer_is_the_only_dead_letter() {
    let database = PostgresDatabase::new().await;
    let mut exchange = TestExchange::new().await;
    let payments = Payments::on(database.pool(5)).await;
    let arguments = Arguments::new(&database, &mut exchange, &payments.pool).await;
    let consumer = payments
        .consumer("billing", MessageBusSettings::default())
        .await;
    exchange.create_queues("billing", consumer).await;
    for (id, item) in [("1", SLOW), ("2", FATAL), ("3", SLOW), ("4", SLOW)] {
        exchange.publish(id, &paid(item)).await;
    }

    let dead = async || exchange.len("billing.dead").await.unwrap() as usize;
    let is_finished = async || payments.handled().await + dead().await >= 4;
    while !is_finished().await {
        let deaths = fatal(&payments.pool).await;
        let running = arguments.start_consumer().await;
        eventually("the process has ended, or no message is left", async || {
            fatal(&payments.pool).await > deaths || is_finished().await
        })
        .await;
        drop(running);
    }
    assert_eq!(payments.items().await, [SLOW; 3]);
    assert_eq!(dead().await, 1);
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
