//! Runs the code of a test as the handler of a message.

use idempotent_runtime::messages::{
    Consumer, Delivery, Event, Inbox, Message, MessageBusSettings, Outcome,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqlitePoolOptions;

#[derive(Serialize, Deserialize)]
struct Placed;

impl Event for Placed {
    const TYPE: &str = "order.placed";
}

/// Delivers one message to the consumer `billing`.
pub(crate) async fn deliver(handler: impl Future<Output = Outcome> + Send + 'static) -> Outcome {
    let pool = SqlitePoolOptions::new().max_connections(1);
    let pool = pool.connect("sqlite::memory:").await.unwrap();
    Inbox::migrate(&pool).await.unwrap();
    let inbox = Inbox::new(pool, "billing").await.unwrap();
    let handler = Mutex::new(Some(handler));
    let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    let consumer = consumer.on(move |_: Delivery<Placed>, _| handler.lock().take().unwrap());
    let message = Message::from_event(&Placed).unwrap();
    consumer.deliver(&message).await
}
