//! The event of a shipped order, and a consumer in this process. With a broker, only the publisher
//! of the relay changes.

use std::time::Duration;

use idempotent_runtime::{
    BoxError,
    messages::{Consumer, Delivery, Event, InProcessBus, Inbox, MessageBusSettings, Relay},
};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

use crate::shop::Shop;

/// After a crash, another replica publishes the messages after this time.
const RELAY_LEASE: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub(crate) struct OrderShipped {
    pub(crate) order: i64,
}

impl Event for OrderShipped {
    const TYPE: &'static str = "order.shipped";
}

pub(crate) async fn relay(shop: &Shop) -> Result<Relay<Postgres>, BoxError> {
    let inbox = Inbox::new(shop.pool.clone(), "notifications").await?;
    let consumer = Consumer::new(inbox, MessageBusSettings::default())?.on(
        |shipped: Delivery<OrderShipped>, mut tx| async move {
            sqlx::query("INSERT INTO notifications (order_id) VALUES ($1)")
                .bind(shipped.order)
                .execute(&mut *tx)
                .await?;
            Ok(())
        },
    );
    let bus = InProcessBus::new().try_subscribe(consumer)?;
    Ok(Relay::new(&shop.outbox, bus).try_lease(RELAY_LEASE)?)
}
