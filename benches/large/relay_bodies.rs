//! What it costs a relay to read and delete events with large bodies.

use sqlx::Pool;

use crate::{
    event::{SIZES, body, message},
    outbox::{Backend, Databases, empty_outbox, floor, relay, store},
    stats::print_comparison,
};

/// Several batches.
const EVENTS: u16 = 500;

/// Returns the ordering key of the event with this number.
type Keys = fn(u16) -> Option<String>;

pub(crate) async fn report() {
    let databases = Databases::start().await;
    compare(&databases.postgres).await;
    compare(&databases.sqlite).await;
}

async fn compare<DB: Backend>(pool: &Pool<DB>) {
    for (size, bytes) in SIZES {
        let body = body(bytes);
        let fill = async |keys: Keys| {
            let outbox = empty_outbox(pool).await;
            let messages = (0..EVENTS).map(|number| {
                let mut message = message(&body);
                message.ordering_key = keys(number);
                message
            });
            store(pool, &outbox, messages).await;
            outbox
        };
        fill(|_| None).await;
        let mut times = vec![vec![floor(pool, 1..i64::from(EVENTS) + 1).await]];
        let cases: [Keys; 3] = [
            |_| None,
            |_| Some("one".to_owned()),
            |n| Some(n.to_string()),
        ];
        for keys in cases {
            let outbox = fill(keys).await;
            let time = relay(pool, &outbox, async |mut published| {
                let all = published
                    .wait_for(|count| *count == usize::from(EVENTS))
                    .await;
                all.map(drop).expect("the relay runs");
            });
            times.push(vec![time.await]);
        }
        let group = format!("relay_bodies_{}_{size}", DB::LABEL);
        print_comparison(
            &group,
            &["by_hand", "no_key", "one_key", "many_keys"],
            &times,
        );
    }
}
