//! Lists the due journals of a workflow without a rate, and decides when to look again.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::lane::{Lane, PassStart, Source};
use crate::{
    clock,
    store::{self, ListPosition, Scan, ScanSchedule},
    telemetry::background::BackgroundTask,
};

/// While there is work, the worker polls up to this many times in one `worker_interval`.
const BUSY_POLLS: u32 = 20;
/// Limits the delay of a journal that a poll has missed, or that the worker could not take over.
const MAX_FULL_SCAN_PAUSE: Duration = Duration::from_mins(2);

/// The pause between two rounds is short while there is `more_work`, and then doubles.
pub(super) async fn poll(lane: &Arc<Lane>, more_work: &Notify) {
    let task = BackgroundTask::new("worker");
    let workflow = lane.workflow;
    let consequence = format!("the worker cannot list the due journals of `{workflow}`");
    let mut schedule = ScanSchedule::new(MAX_FULL_SCAN_PAUSE);
    let interval = lane.engine.settings.workflows.worker_interval;
    let min_pause = interval / BUSY_POLLS;
    let mut pause = interval;
    let mut next_regular_round = clock::now();
    loop {
        if clock::now() < next_regular_round {
            schedule.add_early_round();
        } else {
            next_regular_round = clock::after(interval);
        }
        for scan in schedule.next_round() {
            let began = clock::now();
            let Some(took) = task.attempt(&consequence, pass(lane, scan)).await else {
                schedule.failed(scan, began.elapsed());
                break;
            };
            schedule.succeeded(scan, took);
        }
        pause = match join(timeout(pause, more_work.notified()), sleep(min_pause)).await {
            (Ok(()), ()) => min_pause,
            (Err(_), ()) => interval.min(pause * 2),
        };
    }
}

/// Starts an attempt for each due journal of the `scan`. Journals that become due meanwhile wait for
/// the next pass, so that a pass ends and the worker comes back to all that it has missed. The cursor
/// moves past journals that stay due, such as unreadable ones.
///
/// All replicas walk the same list, oldest first. They need not divide it, because the read of a
/// journal that another replica has taken is cheap.
///
/// Returns the time of the slowest query.
async fn pass(lane: &Arc<Lane>, scan: Scan) -> store::Result<Duration> {
    let began_at = PassStart::default();
    let mut next_page = Some(ListPosition::START);
    let mut slowest = Duration::ZERO;
    while let Some(after) = next_page {
        let asked = clock::now();
        let page = lane.list_due(scan.ages(), after).await?;
        slowest = slowest.max(asked.elapsed());
        for due in page.positions {
            if began_at.get().is_some_and(|began_at| due.time > *began_at) {
                return Ok(slowest);
            }
            let source = Source::Listed(Arc::clone(&began_at));
            lane.spawn_attempt(due.key, source).await;
        }
        next_page = page.next;
    }
    Ok(slowest)
}
