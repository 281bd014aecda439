//! Reports for how long the oldest due journal of a workflow has waited for a worker.

use std::time::Duration;

use tokio::time::sleep;

use super::turns::longest_wait_for_turn;
use crate::{
    clock::{self, Instant},
    engine::Engine,
    store::{self, AgeRange, ListPosition, journals_of},
    telemetry::{background::BackgroundTask, metrics},
    workflow::Rate,
};

const MIN_INTERVAL: Duration = Duration::from_secs(30);
const MAX_INTERVAL: Duration = Duration::from_mins(2);
/// The lag needs a scan from the start of the index. The interval is this many times its duration.
const INTERVAL_FACTOR: u32 = 200;

/// A replica without a worker also reports this, so that an alert notices if none has one.
pub(super) async fn report_lag(engine: &Engine, workflow: &'static str, rate: Option<Rate>) {
    let task = BackgroundTask::new("gauges");
    let consequence =
        format!("the lag of `{workflow}` was not read, so its gauge keeps the old value");
    let mut interval = MIN_INTERVAL;
    let mut head: Option<QueueHead> = None;
    loop {
        sleep(interval).await;
        let began = clock::now();
        if let Some(oldest) = task
            .attempt(&consequence, oldest_due(engine, workflow))
            .await
        {
            head = oldest.map(|position| match head {
                Some(head) if head.position == position => head,
                _ => QueueHead {
                    position,
                    since: began,
                },
            });
            metrics::worker_lag(workflow, head.map_or(Duration::ZERO, |head| head.lag(rate)));
        }
        interval = (began.elapsed() * INTERVAL_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL);
    }
}

async fn oldest_due(engine: &Engine, workflow: &str) -> store::Result<Option<ListPosition>> {
    let journals = journals_of(engine.store())?;
    let oldest = journals.list_due(workflow, AgeRange::ALL, ListPosition::START, 1);
    Ok(oldest.await?.pop())
}

/// The oldest due journal.
#[derive(Clone, Copy)]
struct QueueHead {
    position: ListPosition,
    /// When this replica first saw it at the head.
    since: Instant,
}

impl QueueHead {
    /// With a rate, a journal is meant to wait until its turn comes. So only the time counts for
    /// which the queue has stalled.
    fn lag(self, rate: Option<Rate>) -> Duration {
        match rate {
            None => clock::from_millis(clock::pausable_unix_millis() - self.position.time),
            Some(rate) => self
                .since
                .elapsed()
                .saturating_sub(longest_wait_for_turn(rate)),
        }
    }
}
