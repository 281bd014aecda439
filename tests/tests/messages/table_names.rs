//! An outbox and an inbox in tables with other names.

use idempotent_runtime::{
    messages::{Failure, Inbox, Outbox, Relay},
    store::Table,
};
use idempotent_tests::wait::eventually;
use sqlx::Database;

use crate::{
    broker::Broker,
    message_service::{MessageService, TestDatabase, message, start},
    on_both,
};

on_both! {
    an_outbox_can_have_another_table
    an_inbox_can_have_another_table
}

/// A table with the longest name, in another schema if the database has schemas. The default tables
/// are dropped, so that a statement with a default name fails.
async fn table<DB: TestDatabase>(service: &MessageService<DB>) -> Table {
    service
        .run("DROP TABLE outbox_messages; DROP TABLE inbox_messages")
        .await;
    let name = "t".repeat(50);
    if <DB as Database>::NAME == "SQLite" {
        return Table::new(&name).unwrap();
    }
    service.run("CREATE SCHEMA \"order\"").await;
    Table::new(&format!("order.{name}")).unwrap()
}

async fn an_outbox_can_have_another_table<DB: TestDatabase>(service: MessageService<DB>) {
    let table = table(&service).await;
    Outbox::migrate_table(&service.pool, &table).await.unwrap();
    let outbox = Outbox::with_table(service.pool.clone(), "tests", table)
        .await
        .unwrap();
    let mut transaction = service.begin().await;
    for body in ["rejected", "tea"] {
        let message = message(body).ordered_by("key");
        outbox
            .publish_message(&mut transaction, &message)
            .await
            .unwrap();
    }
    transaction.commit().await.unwrap();

    let broker = Broker::answering(|message| match &*message.body {
        b"rejected" => Err(Failure::permanent("too large")),
        _ => Ok(()),
    });
    let relay = start(Relay::new(&outbox, broker.clone()));
    eventually("the event is published", async || {
        broker.accepted() == ["tea"]
    })
    .await;
    relay.stop().await;
    let stats = outbox.stats().await.unwrap();
    assert_eq!((stats.backlog, stats.dead), (0, 1));
}

async fn an_inbox_can_have_another_table<DB: TestDatabase>(service: MessageService<DB>) {
    let table = table(&service).await;
    Inbox::migrate_table(&service.pool, &table).await.unwrap();
    let inbox = Inbox::with_table(service.pool.clone(), "tests", table)
        .await
        .unwrap();
    let message = message("tea");
    for _ in 0..2 {
        let processed = inbox.process(&message, async |mut tx| DB::write(&mut tx, "tea").await);
        processed.await.unwrap();
    }
    assert_eq!(service.effects("tea").await, 1);
    assert_eq!(inbox.purge().await.unwrap(), 0);
}
