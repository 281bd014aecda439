//! Relays that are killed after the broker has accepted their messages, and before they have
//! deleted them.

use std::{collections::HashMap, fs::OpenOptions, io::Write as _, path::PathBuf, time::Duration};

use async_trait::async_trait;
use idempotent_runtime::{
    messages::{Failure, Message, Outbox, Outcome, Publisher, Relay},
    store::SqlDatabase,
};
use idempotent_tests::process::{Kill, Process, arguments, is_listening};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, SqlitePool};

use crate::{
    broker::Broker,
    message_service::{MessageService, TestDatabase, numbered, start},
    on_both,
};

on_both! {
    a_message_has_the_same_id_when_it_is_published_again
}

/// How many relays are killed.
const KILLED: usize = 20;
/// How many messages each relay finds.
const MESSAGES: usize = 5;
const SENT: &str = "the broker has answered";

#[derive(Serialize, Deserialize)]
struct Arguments {
    database: String,
    broker: PathBuf,
    kill: Kill,
}

/// A broker for several processes: a file with the id of each message.
struct File(PathBuf);

#[async_trait]
impl Publisher for File {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        let mut file = OpenOptions::new().append(true).open(&self.0).unwrap();
        let ids: Vec<_> = messages.iter().map(|message| &*message.id).collect();
        file.write_all((ids.join("\n") + "\n").as_bytes()).unwrap();
        Ok(vec![Ok(()); messages.len()])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn relay_until_the_process_is_killed() {
    async fn run<DB: SqlDatabase>(outbox: Outbox<DB>, broker: PathBuf) {
        let relay = Relay::new(&outbox, File(broker));
        let relay = relay.try_lease(Duration::from_millis(100)).unwrap();
        relay.run(std::future::pending::<()>()).await;
    }
    let arguments: Arguments = arguments();
    // Nobody connects to this process.
    is_listening("127.0.0.1:9".parse().unwrap());
    arguments.kill.install();
    if arguments.database.starts_with("postgres") {
        let pool = PgPool::connect(&arguments.database).await.unwrap();
        run(Outbox::new(pool, "tests").await.unwrap(), arguments.broker).await;
    } else {
        let pool = SqlitePool::connect(&arguments.database).await.unwrap();
        run(Outbox::new(pool, "tests").await.unwrap(), arguments.broker).await;
    }
}

async fn a_message_has_the_same_id_when_it_is_published_again<DB: TestDatabase>(
    service: MessageService<DB>,
) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let arguments = Arguments {
        database: service.url.clone(),
        broker: file.path().to_owned(),
        kill: Kill {
            at: SENT.to_owned(),
            after: Duration::ZERO,
        },
    };
    for _ in 0..KILLED {
        service.enqueue(numbered(MESSAGES)).await;
        let relay = Process::start(
            "killed_relays::relay_until_the_process_is_killed",
            &arguments,
        )
        .await;
        relay.wait_for_kill().await;
    }
    let last = Broker::new();
    let relay = start(Relay::new(&service.outbox, last.clone()));
    service.until_left(0).await;
    relay.stop().await;

    let killed = std::fs::read_to_string(file.path()).unwrap();
    let last = last.messages();
    let delivered = killed
        .lines()
        .chain(last.iter().map(|message| &*message.id));
    let inbox = service.inbox().await;
    let mut deliveries = HashMap::new();
    for id in delivered {
        let before = deliveries.entry(id.to_owned()).or_insert(0);
        let message = Message::new(id, "order.placed", "");
        let handled = inbox.process(&message, async |mut tx| DB::write(&mut tx, "tea").await);
        assert_eq!(handled.await.unwrap().is_some(), *before == 0);
        *before += 1;
    }
    let messages = KILLED * MESSAGES;
    assert_eq!(deliveries.len(), messages);
    assert!(
        deliveries.values().sum::<usize>() > messages,
        "no message was published twice"
    );
    assert_eq!(
        service.effects("tea").await,
        i64::try_from(messages).unwrap()
    );
}
