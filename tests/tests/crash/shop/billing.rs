//! The consumer. Only its inbox prevents a second invoice for an order.

use std::net::{Ipv4Addr, SocketAddr};

use idempotent_runtime::messages::{
    Consumer, Delivery, Inbox, MessageBusSettings, RabbitMqSubscription,
};
use idempotent_tests::process::{arguments, is_listening};
use sqlx::postgres::PgPoolOptions;

use super::{Arguments, orders::Placed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests run it in a process of its own"]
async fn write_invoices_until_the_process_is_killed() {
    let arguments: Arguments = arguments();
    let pool = PgPoolOptions::new().max_connections(12);
    let pool = pool.connect_lazy(&arguments.database).unwrap();
    let inbox = Inbox::new(pool, "billing").await.unwrap();
    let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    let consumer = consumer.on(|placed: Delivery<Placed>, mut tx| async move {
        let invoice = sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)");
        invoice.bind(placed.order).execute(&mut *tx).await?;
        Ok(())
    });
    let queue = RabbitMqSubscription::new(&arguments.broker, "billing").unwrap();
    // Nobody connects to this address.
    is_listening(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    queue
        .run(consumer, std::future::pending::<()>())
        .await
        .unwrap();
}
