//! What a healthy event costs while the events of many other ordering keys wait in their backoff.

use std::time::{Duration, Instant};

use idempotent_runtime::messages::{Message, Outbox};
use sqlx::Pool;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::{
    outbox::{Backend, Databases, empty_outbox, floor, relay, store},
    stats::print_comparison,
};

const KEYS: [(&str, u32); 4] = [
    ("none", 0),
    ("1k", 1_000),
    ("10k", 10_000),
    ("100k", 100_000),
];
/// The relay counts its backlog once in this time, and the result includes that.
const DURATION: Duration = Duration::from_millis(9_900);
/// More events than the relay can publish in that time.
const BACKLOG: u32 = 100_000;
const SINGLE_EVENT_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
enum Load {
    /// The backlog of one key.
    BusyKey,
    /// One event at a time, with this ordering key.
    Single(Option<&'static str>),
}

pub(crate) async fn report() {
    let databases = Databases::start().await;
    Box::pin(compare(&databases.postgres)).await;
    Box::pin(compare(&databases.sqlite)).await;
}

async fn compare<DB: Backend>(pool: &Pool<DB>) {
    let database = DB::LABEL;
    let outbox = fill(pool, 0, 0, BACKLOG).await;
    let by_hand = floor(pool, 1..10_001).await;
    let times = [by_hand, measure(pool, &outbox, Load::BusyKey).await];
    let group = format!("waiting_keys_{database}_floor");
    print_comparison(&group, &["by_hand", "relay"], &times.map(|time| vec![time]));

    // A second event of a waiting key is due, but blocked. Such events hide the healthy ones.
    for (case, events_per_key, load) in [
        ("busy_key", 1, Load::BusyKey),
        ("hidden_busy_key", 2, Load::BusyKey),
        ("single", 2, Load::Single(None)),
        ("hidden_single", 2, Load::Single(Some("healthy"))),
    ] {
        let backlog = if let Load::BusyKey = load { BACKLOG } else { 0 };
        let mut times = Vec::new();
        for (_, keys) in KEYS {
            let outbox = fill(pool, keys, events_per_key, backlog).await;
            times.push(vec![measure(pool, &outbox, load).await]);
        }
        let group = format!("waiting_keys_{database}_{case}");
        print_comparison(&group, &KEYS.map(|(name, _)| name), &times);
    }
}

/// The first event of each waiting key is not due for an hour. The `backlog` of the healthy key
/// comes last, both by age and by name.
async fn fill<DB: Backend>(
    pool: &Pool<DB>,
    keys: u32,
    events_per_key: u32,
    backlog: u32,
) -> Outbox<DB> {
    let outbox = empty_outbox(pool).await;
    let (waiting, hour) = (keys * events_per_key, DB::HOUR);
    let events = waiting + backlog;
    let fill = format!(
        include_str!("waiting_keys.sql"),
        keys = keys,
        waiting = waiting,
        events = events,
        hour = hour
    );
    DB::run_sql(pool, fill).await;
    outbox
}

async fn measure<DB: Backend>(pool: &Pool<DB>, outbox: &Outbox<DB>, load: Load) -> f64 {
    relay(pool, outbox, async |mut published| {
        let Load::Single(key) = load else {
            return sleep(DURATION).await;
        };
        let (start, mut ticks) = (Instant::now(), interval(SINGLE_EVENT_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while start.elapsed() < DURATION {
            ticks.tick().await;
            let mut message = Message::new("single", "bench.placed", "tea");
            message.ordering_key = key.map(str::to_owned);
            store(pool, outbox, [message]).await;
            published.changed().await.expect("the relay runs");
        }
    })
    .await
}
