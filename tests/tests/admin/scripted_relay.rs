//! An outbox on each database, with a broker that the test answers for.

use std::{future::pending, time::Duration};

use async_trait::async_trait;
use idempotent_runtime::{
    messages::{
        Consumer, Delivery, Event, FailedEventFilter, FailedEventId, Failure, Inbox, Message,
        MessageBusSettings, Outbox, Outcome, Publisher, Relay,
    },
    store::SqlDatabase,
};
use idempotent_tests::{postgres::PostgresDatabase, sqlite::SqliteFile, wait::eventually};
use serde::Deserialize;
use sqlx::{Pool, Postgres, Sqlite};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::site::Site;

/// The id of a message, and the channel for the broker's answer.
type Attempt = (String, oneshot::Sender<Outcome>);

#[derive(Deserialize)]
struct OrderPlaced;

impl Event for OrderPlaced {
    const TYPE: &'static str = "order.placed";
}

struct Broker<DB: SqlDatabase> {
    attempts: mpsc::UnboundedSender<Attempt>,
    /// Only counts the failures.
    consumer: Consumer<DB>,
}

#[async_trait]
impl<DB: SqlDatabase> Publisher for Broker<DB> {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        let mut outcomes = Vec::new();
        for message in messages {
            let (answer, outcome) = oneshot::channel();
            self.attempts.send((message.id.clone(), answer))?;
            outcomes.push(outcome.await?);
        }
        Ok(outcomes)
    }

    /// The second failure makes a dead letter. Only an operator ends the backoff before it.
    fn count_failure(&self, message: &mut Message, failure: &Failure) -> Option<Duration> {
        self.consumer
            .count_failure(message, failure)
            .map(|_| Duration::from_hours(1))
    }
}

pub(crate) struct ScriptedRelay<DB: SqlDatabase> {
    pub(crate) site: Site,
    pub(crate) pool: Pool<DB>,
    pub(crate) outbox: Outbox<DB>,
    attempts: mpsc::UnboundedReceiver<Attempt>,
    _database: Box<dyn Send>,
}

impl ScriptedRelay<Postgres> {
    pub(crate) async fn postgres() -> Self {
        let database = PostgresDatabase::new().await;
        Self::new(database.pool(5), Box::new(database)).await
    }
}

impl ScriptedRelay<Sqlite> {
    pub(crate) async fn sqlite() -> Self {
        let file = SqliteFile::new();
        Self::new(file.pool(), Box::new(file)).await
    }
}

impl<DB: SqlDatabase> ScriptedRelay<DB> {
    async fn new(pool: Pool<DB>, database: Box<dyn Send>) -> Self {
        Outbox::migrate(&pool).await.unwrap();
        let outbox = Outbox::new(pool.clone(), "tests").await.unwrap();
        Inbox::migrate(&pool).await.unwrap();
        let inbox = Inbox::new(pool.clone(), "tests").await.unwrap();
        let consumer = Consumer::new(inbox, MessageBusSettings::default().retry_limit(1)).unwrap();
        let (sender, attempts) = mpsc::unbounded_channel();
        let broker = Broker {
            attempts: sender,
            consumer: consumer.on(|_: Delivery<OrderPlaced>, _| async { Ok(()) }),
        };
        tokio::spawn(Relay::new(&outbox, broker).run(pending::<()>()));
        let mut site = Site::new();
        site.admin = site.admin.outbox(outbox.clone());
        Self {
            site,
            pool,
            outbox,
            attempts,
            _database: database,
        }
    }

    /// All events have the same ordering key.
    pub(crate) async fn enqueue(&self, ids: &[&str]) {
        let mut transaction = self.pool.begin().await.unwrap();
        for id in ids {
            let message = Message::new(*id, OrderPlaced::TYPE, "secret").ordered_by("ada");
            self.outbox
                .publish_message(&mut transaction, &message)
                .await
                .unwrap();
        }
        transaction.commit().await.unwrap();
    }

    /// Waits for the next attempt of the relay, which must be for this event.
    pub(crate) async fn attempt(&mut self, expected: &str) -> oneshot::Sender<Outcome> {
        let next = timeout(Duration::from_secs(30), self.attempts.recv());
        let (id, answer) = next.await.unwrap().unwrap();
        assert_eq!(id, expected);
        answer
    }

    pub(crate) async fn answer(&mut self, expected: &str, outcome: Outcome) {
        self.attempt(expected).await.send(outcome).unwrap();
    }

    /// Waits until the listed events have failed this often in total, and returns their ids.
    pub(crate) async fn failed(&self, attempts: u64) -> Vec<FailedEventId> {
        let filter = FailedEventFilter::new();
        let events = async || self.outbox.failed_events(&filter).await.unwrap().events;
        eventually("the failures are stored", async || {
            events()
                .await
                .iter()
                .map(|event| event.attempts)
                .sum::<u64>()
                == attempts
        })
        .await;
        events().await.iter().map(|event| event.id).collect()
    }
}
