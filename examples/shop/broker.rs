//! Carries events from the orders to billing, through RabbitMQ or within this process.

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::{
    async_trait,
    messages::{
        Consumer, Failure, InProcessBus, Message, Outcome, Publisher, RabbitMq, RabbitPublisher,
    },
};
use tokio::task::JoinHandle;

use crate::{args::Args, database::Database};

const EXCHANGE: &str = "shop-example";

/// The task that brings messages to the consumer.
pub(crate) type Consuming = JoinHandle<Result<(), idempotent_runtime::Error>>;

/// Returns the publisher for the relay, and the task that brings messages to the consumer.
pub(crate) async fn connect<DB: Database>(
    args: &Args,
    consumer: Consumer<DB>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(Forgetful, Consuming), Box<dyn Error>> {
    let lost = args.lose;
    if let Some(url) = &args.broker {
        return rabbitmq(url, consumer, stop, lost).await;
    }
    let bus = InProcessBus::new().subscribe(consumer)?;
    let consuming = tokio::spawn(async move {
        stop.await;
        Ok(())
    });
    Ok((Forgetful::new(bus, lost), consuming))
}

async fn rabbitmq<DB: Database>(
    url: &str,
    consumer: Consumer<DB>,
    stop: impl Future<Output = ()> + Send + 'static,
    lost: u64,
) -> Result<(Forgetful, Consuming), Box<dyn Error>> {
    // An exchange of its own, so that no other service hears of these orders.
    let publisher = RabbitPublisher::new(url)?.exchange(EXCHANGE)?;
    let queue = RabbitMq::new(url, "shop-example.billing")?.bind(EXCHANGE, "#");
    let consuming = tokio::spawn(async move { queue.run(consumer, stop).await });
    Ok((Forgetful::new(publisher, lost), consuming))
}

/// Publishes every message, but loses some confirmations, as if the connection to the broker had
/// failed.
pub(crate) struct Forgetful {
    broker: Arc<dyn Publisher>,
    /// How many percent of the confirmations are lost.
    forgotten: u64,
    confirmed: AtomicU64,
}

impl Forgetful {
    fn new(broker: impl Publisher, forgotten: u64) -> Self {
        Self {
            broker: Arc::new(broker),
            forgotten,
            confirmed: AtomicU64::new(0),
        }
    }
}

#[async_trait]
impl Publisher for Forgetful {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        let mut outcomes = self.broker.publish(messages).await?;
        for outcome in outcomes.iter_mut().filter(|outcome| outcome.is_ok()) {
            // 37 and 100 have no common divisor, so the lost ones are spread.
            if self.confirmed.fetch_add(1, Ordering::Relaxed) * 37 % 100 < self.forgotten {
                *outcome = Err(Failure::outage("the confirmation was lost"));
            }
        }
        Ok(outcomes)
    }

    fn prefers_batches(&self) -> bool {
        self.broker.prefers_batches()
    }

    fn count_failure(&self, message: &mut Message, failure: &Failure) -> Option<Duration> {
        self.broker.count_failure(message, failure)
    }
}
