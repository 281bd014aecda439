//! Large bodies through NATS JetStream.

use async_nats::{
    HeaderMap,
    header::NATS_MESSAGE_ID,
    jetstream::{
        self, Context,
        consumer::{PullConsumer, pull},
        stream::{Config, RetentionPolicy},
    },
};
use futures_util::StreamExt as _;
use idempotent_runtime::{
    Error,
    messages::{Consumer, Message, NatsPublisher, NatsSubscription, Publisher},
};
use sqlx::Sqlite;

use crate::broker::{Broker, CONCURRENCY, NAME, compare};

const STREAM: &str = "bench";
const SUBJECT: &str = "bench.document";
/// The name under which the library looks for its durable consumer.
const DURABLE: &str = "large@bench~document";

struct Nats {
    url: String,
    jetstream: Context,
}

pub(crate) async fn report() {
    let url = std::env::var("NATS_URL").unwrap_or_else(|_| "nats://127.0.0.1:4222".to_owned());
    let jetstream = connect(&url).await;
    let stream = jetstream.create_stream(Config {
        name: STREAM.to_owned(),
        subjects: vec![SUBJECT.to_owned()],
        retention: RetentionPolicy::WorkQueue,
        ..Config::default()
    });
    let stream = stream.await.expect("JetStream is enabled");
    let durable = stream.create_consumer(pull::Config {
        durable_name: Some(DURABLE.to_owned()),
        filter_subject: SUBJECT.to_owned(),
        ..pull::Config::default()
    });
    durable.await.expect("a durable consumer");

    let broker = Nats { url, jetstream };
    Box::pin(compare(&broker)).await;
    for stream in [STREAM, "large_retry", "large_dead"] {
        let deleted = broker.jetstream.delete_stream(stream).await;
        deleted.expect("a stream");
    }
}

async fn connect(url: &str) -> Context {
    let client = async_nats::connect(url).await;
    jetstream::new(client.expect("NATS answers: run `nats-server --jetstream`, or set NATS_URL"))
}

impl Broker for Nats {
    const LABEL: &str = "nats";

    fn publisher(&self) -> impl Publisher {
        let publisher = NatsPublisher::new(&self.url).expect("an address");
        publisher.try_prefix(STREAM).expect("a prefix")
    }

    async fn subscribe(
        &self,
        consumer: Consumer<Sqlite>,
        shutdown: impl Future,
    ) -> Result<(), Error> {
        let nats = NatsSubscription::new(&self.url, NAME)?;
        nats.bind(STREAM, "document").run(consumer, shutdown).await
    }

    async fn publish_by_hand(&self, messages: &[Message]) {
        let mut confirmations = Vec::new();
        for message in messages {
            let mut headers = HeaderMap::new();
            headers.insert(NATS_MESSAGE_ID, message.id.as_str());
            let sent = self
                .jetstream
                .publish_with_headers(SUBJECT, headers, message.body.clone());
            confirmations.push(sent.await.expect("a connection"));
        }
        for confirmation in confirmations {
            confirmation.await.expect("a confirmation");
        }
    }

    async fn consume_by_hand(&self, messages: usize, handle: impl AsyncFn(&[u8])) {
        let jetstream = connect(&self.url).await;
        let durable = jetstream.get_consumer_from_stream(DURABLE, STREAM).await;
        let durable: PullConsumer = durable.expect("a durable consumer");
        for _ in 0..messages / usize::from(CONCURRENCY) {
            let batch = durable.batch().max_messages(CONCURRENCY.into()).messages();
            let mut batch = batch.await.expect("a batch");
            while let Some(delivery) = batch.next().await {
                let delivery = delivery.expect("a message");
                handle(&delivery.payload).await;
                delivery.ack().await.expect("a connection");
            }
        }
        jetstream.client().flush().await.expect("a connection");
    }
}
