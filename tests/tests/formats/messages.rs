//! The rows of the outbox and the inbox. The binary `brokers` has the messages in brokers.

use std::{future::pending, sync::Arc};

use async_trait::async_trait;
use idempotent_runtime::messages::{Failure, Inbox, Message, Outbox, Outcome, Publisher, Relay};
use idempotent_tests::{database::Backend, databases, wait::eventually};
use parking_lot::Mutex;
use tokio::select;

use crate::store::Database;

databases! {
    stored_events_are_published_unless_they_are_dead_letters,
    an_event_is_stored_as_in_the_fixture,
    a_statement_stores_its_event_as_in_the_fixture,
    the_inbox_recognizes_stored_ids_and_facts,
    a_handled_message_is_stored_as_in_the_fixture,
}

fn event(id: &str) -> Message {
    let message = Message::new(id, "order.placed", r#"{"order":7}"#);
    message
        .header("tenant", "é")
        .header("tenant", "b")
        .ordered_by("alice")
}

fn event_with_fact(id: &str) -> Message {
    event(id).fact_for_inbox("order-7-placed")
}

#[derive(Clone, Default)]
struct Published(Arc<Mutex<Vec<Message>>>);

#[async_trait]
impl Publisher for Published {
    async fn publish(&self, messages: &[Message]) -> Result<Vec<Outcome>, Failure> {
        self.0.lock().extend_from_slice(messages);
        Ok(vec![Ok(()); messages.len()])
    }
}

async fn outbox<DB: Backend>(database: &Database<DB>) -> Outbox<DB> {
    Outbox::migrate(&database.pool).await.unwrap();
    Outbox::new(database.pool.clone(), "shop").await.unwrap()
}

async fn inbox<DB: Backend>(database: &Database<DB>) -> Inbox<DB> {
    Inbox::migrate(&database.pool).await.unwrap();
    Inbox::new(database.pool.clone(), "billing").await.unwrap()
}

async fn is_handled<DB: Backend>(inbox: &Inbox<DB>, message: &Message) -> bool {
    let handled = inbox.process(message, async |_| Ok::<_, Failure>(())).await;
    handled.unwrap().is_some()
}

async fn stored_events_are_published_unless_they_are_dead_letters<DB: Backend>(
    database: Database<DB>,
) {
    let outbox = outbox(&database).await;
    database.run("outbox.sql").await;
    let published = Published::default();
    let is_empty = eventually("the relay publishes the events", async || {
        outbox.stats().await.unwrap().backlog == 0
    });
    select! {
        () = Relay::new(&outbox, published.clone()).run(pending::<()>()) => {}
        () = is_empty => {}
    }
    assert_eq!(outbox.stats().await.unwrap().dead, 1);
    let published = published.0.lock();
    let counts = published
        .iter()
        .map(|message| (&*message.id, message.failures()));
    assert_eq!(
        counts.collect::<Vec<_>>(),
        [("new", 0), ("failed", 2), ("leased", 0)]
    );
    assert_eq!(published[0], event("new"));
}

async fn an_event_is_stored_as_in_the_fixture<DB: Backend>(database: Database<DB>) {
    let outbox = outbox(&database).await;
    let mut transaction = database.pool.begin().await.unwrap();
    outbox
        .publish_message(&mut transaction, &event("new"))
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    assert_event_is_in_fixture(&database).await;
}

async fn a_statement_stores_its_event_as_in_the_fixture<DB: Backend>(database: Database<DB>) {
    let statement = outbox(&database).await.statement(&event("new")).unwrap();
    let value = format!("'{}'", statement.value());
    let sql = statement.sql().replace("$1", &value).replace("?1", &value);
    database.query(&sql).await;
    assert_event_is_in_fixture(&database).await;
}

async fn assert_event_is_in_fixture<DB: Backend>(database: &Database<DB>) {
    let written = database.run("dump_outbox.sql").await;
    database.query("DELETE FROM outbox_messages").await;
    database.run("outbox.sql").await;
    let fixtures = database.run("dump_outbox.sql").await;
    assert!(fixtures.contains(&written[0]), "{written:?}: {fixtures:#?}");
}

async fn the_inbox_recognizes_stored_ids_and_facts<DB: Backend>(database: Database<DB>) {
    let inbox = inbox(&database).await;
    database.run("inbox.sql").await;
    assert_eq!(inbox.purge().await.unwrap(), 0);
    assert!(!is_handled(&inbox, &event("plain")).await);
    assert!(!is_handled(&inbox, &event_with_fact("other")).await);
    assert!(is_handled(&inbox, &event("other")).await);
}

async fn a_handled_message_is_stored_as_in_the_fixture<DB: Backend>(database: Database<DB>) {
    let inbox = inbox(&database).await;
    assert!(is_handled(&inbox, &event("plain")).await);
    assert!(is_handled(&inbox, &event_with_fact("with-fact")).await);
    let written = database.run("dump_inbox.sql").await;
    database.query("DELETE FROM inbox_messages").await;
    database.run("inbox.sql").await;
    assert_eq!(written, database.run("dump_inbox.sql").await);
}
