//! Compares the library with the plain client of a broker, for large bodies.

use idempotent_runtime::{
    Error,
    messages::{Consumer, Delivery, Message, MessageBusSettings, NoopInbox, Publisher},
};
use sqlx::{Sqlite, SqlitePool};
use tokio::sync::watch;

use crate::{
    clock::cpu_seconds,
    event::{Document, SIZES, body, message},
    stats::print_comparison,
};

/// The name of the consumer.
pub(crate) const NAME: &str = "large";
/// How many messages are published, and how many are handled, at the same time.
pub(crate) const CONCURRENCY: u16 = 8;
const ROUNDS: usize = 5;
const MESSAGES: usize = 200;

pub(crate) trait Broker {
    const LABEL: &str;

    fn publisher(&self) -> impl Publisher;

    async fn subscribe(
        &self,
        consumer: Consumer<Sqlite>,
        shutdown: impl Future,
    ) -> Result<(), Error>;

    /// Sends the messages, and then waits for their confirmations.
    async fn publish_by_hand(&self, messages: &[Message]);

    /// Connects, and then passes this many bodies to `handle`, and acknowledges them.
    async fn consume_by_hand(&self, messages: usize, handle: impl AsyncFn(&[u8]));
}

/// The queue or the durable consumer must exist, and be empty.
pub(crate) async fn compare<B: Broker>(broker: &B) {
    let pool = SqlitePool::connect("sqlite::memory:")
        .await
        .expect("a database");
    let publisher = broker.publisher();
    let publish = async |batch: &[Message]| {
        let outcomes = publisher.publish(batch).await;
        assert_eq!(outcomes, Ok(vec![Ok(()); batch.len()]));
    };
    // A handler always gets a transaction, so the floor has one too.
    let handle = async |body: &[u8]| {
        let _event: Document = serde_json::from_slice(body).expect("an event");
        let transaction = pool.begin().await.expect("a transaction");
        transaction.commit().await.expect("a commit");
    };
    for (size, bytes) in SIZES {
        let body = body(bytes);
        let batches = || {
            (0..MESSAGES / usize::from(CONCURRENCY))
                .map(|_| (0..CONCURRENCY).map(|_| message(&body)).collect::<Vec<_>>())
        };
        let mut times = [const { Vec::new() }; 4];
        for _ in 0..ROUNDS {
            let publish_by_hand = async {
                for batch in batches() {
                    broker.publish_by_hand(&batch).await;
                }
            };
            times[0].push(per_message(publish_by_hand).await);
            times[2].push(per_message(broker.consume_by_hand(MESSAGES, &handle)).await);
            let publish = async {
                for batch in batches() {
                    publish(&batch).await;
                }
            };
            times[1].push(per_message(publish).await);
            times[3].push(per_message(consume(broker, &pool, MESSAGES)).await);
        }
        for (action, times) in ["publish", "consume"].into_iter().zip(times.chunks(2)) {
            let group = format!("{}_{action}_{size}", B::LABEL);
            print_comparison(&group, &["by_hand", "library"], times);
        }
    }
}

/// Starts a consumer, and stops it after this many messages.
async fn consume(broker: &impl Broker, pool: &SqlitePool, messages: usize) {
    let (counter, mut handled) = watch::channel(0);
    let inbox = NoopInbox::new(pool.clone(), NAME).expect("a name");
    let settings = MessageBusSettings::default().prefetch(CONCURRENCY);
    let consumer = Consumer::new(inbox, settings).expect("settings in bounds");
    let consumer = consumer.on(move |_: Delivery<Document>, _| {
        counter.send_modify(|count| *count += 1);
        async { Ok(()) }
    });
    let all = async { drop(handled.wait_for(|count| *count == messages).await) };
    broker.subscribe(consumer, all).await.expect("a consumer");
}

/// The CPU seconds for each message.
async fn per_message(work: impl Future<Output = ()>) -> f64 {
    cpu_seconds(work).await / MESSAGES as f64
}
