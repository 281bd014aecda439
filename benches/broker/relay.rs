//! How fast a relay empties an outbox, compared with publishing without one.

use std::time::Instant;

use idempotent_runtime::messages::{Message, Outbox, Publisher as _, RabbitMqPublisher, Relay};
use sqlx::PgPool;
use tokio::sync::oneshot;

use super::{Placed, stats};

const ROUNDS: usize = 7;
const MESSAGES: i64 = 5_000;

pub(crate) async fn report(pool: &PgPool, url: &str) {
    let outbox = Outbox::new(pool.clone(), "bench").await.expect("an outbox");
    let queue = super::inbox::Queue::declare(url, "bench.relay").await;
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..=ROUNDS {
        let messages: Vec<_> = (0..MESSAGES)
            .map(|order| Message::from_event(&Placed::new(order)).expect("a message"))
            .collect();
        let broker = RabbitMqPublisher::new(url).expect("an address");
        // The publisher connects with the first message.
        let first = broker.publish(&messages[..1]).await;
        assert_eq!(first, Ok(vec![Ok(())]));
        let start = Instant::now();
        let published = broker.publish(&messages).await.expect("a broker");
        let bare = start.elapsed().as_secs_f64();
        assert!(
            published.iter().all(Result::is_ok),
            "the broker confirms all messages"
        );

        let mut tx = pool.begin().await.expect("a transaction");
        for order in 0..MESSAGES {
            let published = outbox.publish(&mut tx, &Placed::new(order)).await;
            published.expect("a row");
        }
        tx.commit().await.expect("a commit");
        let (stop, stopped) = oneshot::channel::<()>();
        let relay = Relay::new(&outbox, broker);
        let start = Instant::now();
        let relaying = tokio::spawn(relay.run(async move { drop(stopped.await) }));
        while left(pool).await > 0 {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
        let relayed = start.elapsed().as_secs_f64();
        drop(stop);
        relaying.await.expect("it ends");
        queue.purge().await;
        // The first round warms up.
        if round > 0 {
            times[0].push(bare / MESSAGES as f64);
            times[1].push(relayed / MESSAGES as f64);
        }
    }
    queue.delete().await;
    stats::print_comparison("relay", &["direct", "relayed"], &times);
}

async fn left(pool: &PgPool) -> i64 {
    let left = "SELECT count(*) FROM (SELECT 1 FROM outbox_messages LIMIT 1) AS one";
    let left = sqlx::query_scalar(left).fetch_one(pool).await;
    left.expect("the server answers")
}
