//! The time and the calls that a backlog needs if its provider has a rate limit.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::timeout;

use super::{
    ours::{self, COUNT_UNFINISHED, SendReceipt},
    provider::Provider,
    run::Backlog,
    variant::Variant,
};

const JOBS: i64 = 400;
const CALLS_PER_SECOND: u32 = 5;
/// The provider needs 80 s for all jobs.
const CUT_OFF: Duration = Duration::from_mins(2);

pub(crate) async fn report() {
    let database = Backlog::enqueue(Variant::Ours, JOBS).await.database;
    let provider = Arc::new(Provider::with_rate_limit(CALLS_PER_SECOND));
    let builder = ours::builder(database.connect().await, Arc::clone(&provider)).await;

    let start = Instant::now();
    let runtime = builder
        .worker_rate::<SendReceipt>(CALLS_PER_SECOND, Duration::from_secs(1))
        .build()
        .expect("the settings are valid");
    let finished = timeout(CUT_OFF, async {
        provider.wait_for_calls(JOBS).await;
        database.wait_for_zero(COUNT_UNFINISHED).await
    });
    match finished.await {
        Ok(end) => println!("SECONDS rate/ours {:.1}", (end - start).as_secs_f64()),
        Err(_) => println!("SECONDS rate/ours {} (cut off)", CUT_OFF.as_secs()),
    }
    ours::drain(&runtime).await;

    provider.assert_no_duplicates();
    let calls = provider.accepted_calls() + provider.rejected_calls();
    println!("CALLS rate/ours {calls}");
    let unfinished = database.number(COUNT_UNFINISHED).await;
    println!("FINISHED rate/ours {}", JOBS - unfinished);
}
