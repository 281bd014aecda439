//! Billing: a consumer of the events that the orders publish.

use idempotent_runtime::{
    Error,
    messages::{Consumer, Delivery, Inbox, MessageBusSettings, Transport},
};
use sqlx::Pool;

use crate::{args::Args, database::Database, orders::OrderPlaced};

/// Books an invoice for each order. Some events are delivered twice, and the inbox skips the second
/// delivery.
pub(crate) async fn consumer<DB: Database>(
    pool: Pool<DB>,
    args: &Args,
) -> Result<Consumer<DB>, Error> {
    // With a broker the inbox is on by default. Here it is needed without a broker, too, because
    // this example repeats events.
    let settings = MessageBusSettings::default().enable_inbox(true);
    let transport = match args.broker {
        Some(_) => Transport::Broker,
        None => Transport::InProcess,
    };
    let inbox = Inbox::from_settings(pool, "billing", &settings, transport).await?;
    let consumer = Consumer::new(inbox, settings)?;
    Ok(
        consumer.on(|placed: Delivery<OrderPlaced>, mut tx| async move {
            DB::book_invoice(&mut tx, placed.order).await?;
            Ok(())
        }),
    )
}

/// How many events were delivered, repeated ones included. The library counts them in its metrics.
pub(crate) fn deliveries(metrics: &str) -> u64 {
    counted(metrics, "inbox_processed") + counted(metrics, "inbox_duplicate")
}

/// The value of a counter.
pub(crate) fn counted(metrics: &str, name: &str) -> u64 {
    let mut lines = metrics.lines().filter_map(|line| line.split_once(' '));
    let value = lines.find_map(|(counter, value)| (counter == name).then_some(value));
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}
