//! With the default settings, messages outlast an outage of a service that their handler calls.

use std::{env, future::pending, time::Duration};

use idempotent_runtime::messages::{
    Consumer, Delivery, Failure, InProcessBus, Inbox, Message, MessageBusSettings, Publisher, Relay,
};
use sqlx::Sqlite;
use tokio::time::{Instant, sleep};

use crate::{
    broker::{Broker, Running},
    nats::TestStream,
    payments::{PAID, Paid, Payments, paid},
    rabbitmq::TestExchange,
};

const MESSAGES: usize = 24;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a long run: see tests/README.md"]
async fn no_message_becomes_a_dead_letter() {
    let minutes = env::var("OUTAGE_MINUTES").map_or(2, |minutes| minutes.parse().unwrap());
    let outage = Duration::from_mins(minutes);
    tokio::join!(
        Box::pin(on_a_broker::<TestExchange>(outage)),
        Box::pin(on_a_broker::<TestStream>(outage)),
        Box::pin(in_process(outage)),
    );
}

async fn on_a_broker<B: Broker>(outage: Duration) {
    let (mut broker, payments) = (B::new().await, Payments::new().await);
    let running = Running::start(broker.source("billing"), failing(&payments, outage).await);
    broker.until_consumed("billing").await;
    let publisher = broker.publisher(broker.url(), Duration::from_secs(10));
    assert_all_are_handled(&payments, publisher, outage).await;
    running.end().await;
}

async fn in_process(outage: Duration) {
    let payments = Payments::new().await;
    let bus = InProcessBus::new().try_subscribe(failing(&payments, outage).await);
    assert_all_are_handled(&payments, bus.unwrap(), outage).await;
}

/// The handler fails during the outage, with the kind of failure that the item names.
async fn failing(payments: &Payments<Sqlite>, outage: Duration) -> Consumer<Sqlite> {
    let end = Instant::now() + outage;
    let inbox = Inbox::new(payments.pool.clone(), "billing").await.unwrap();
    let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    consumer.on(move |paid: Delivery<Paid>, _| async move {
        match &*paid.item {
            _ if Instant::now() >= end => Ok(()),
            "outage" => Err(Failure::outage("503")),
            _ => Err(Failure::temporary("503")),
        }
    })
}

async fn assert_all_are_handled(
    payments: &Payments<Sqlite>,
    publisher: impl Publisher,
    outage: Duration,
) {
    let outbox = payments.outbox().await;
    let mut tx = payments.pool.begin().await.unwrap();
    for (id, item) in (0..MESSAGES).zip(["temporary", "outage"].iter().cycle()) {
        let message = Message::new(id.to_string(), PAID, paid(item));
        outbox.publish_message(&mut tx, &message).await.unwrap();
    }
    tx.commit().await.unwrap();
    tokio::spawn(Relay::new(&outbox, publisher).run(pending::<()>()));

    // The last backoff can begin just before the end of the outage.
    let deadline = Instant::now() + outage + Duration::from_mins(6);
    while payments.handled().await < MESSAGES && Instant::now() < deadline {
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(payments.handled().await, MESSAGES);
}
