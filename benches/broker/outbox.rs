//! The cost of publishing an event in a transaction.

use std::time::Instant;

use idempotent_runtime::messages::Outbox;
use sqlx::PgPool;

use super::{Placed, stats};

const ROUNDS: usize = 41;
const TRANSACTIONS: i64 = 50;

pub(crate) async fn report(pool: &PgPool) {
    let outbox = Outbox::new(pool.clone(), "bench").await.expect("an outbox");
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..=ROUNDS {
        let start = Instant::now();
        for order in 0..TRANSACTIONS {
            let event = Placed::new(order);
            let body = serde_json::to_vec(&event).expect("an event");
            let mut tx = pool.begin().await.expect("a transaction");
            let insert =
                sqlx::query("INSERT INTO plain (id, event_type, body) VALUES ($1, $2, $3)")
                    .bind(order.to_string())
                    .bind("bench.placed")
                    .bind(body);
            insert.execute(&mut *tx).await.expect("a row");
            tx.commit().await.expect("a commit");
        }
        let bare = start.elapsed().as_secs_f64();
        let start = Instant::now();
        for order in 0..TRANSACTIONS {
            let mut tx = pool.begin().await.expect("a transaction");
            let published = outbox.publish(&mut tx, &Placed::new(order)).await;
            published.expect("a row");
            tx.commit().await.expect("a commit");
        }
        // The first round warms up.
        if round > 0 {
            times[0].push(bare / TRANSACTIONS as f64);
            times[1].push(start.elapsed().as_secs_f64() / TRANSACTIONS as f64);
        }
    }
    stats::print_comparison("outbox", &["bare_insert", "publish"], &times);
    let clear = sqlx::raw_sql("TRUNCATE outbox_messages");
    clear.execute(pool).await.expect("an empty table");
}
