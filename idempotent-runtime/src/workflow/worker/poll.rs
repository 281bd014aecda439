//! Lists the due journals of a workflow without a rate, and decides when to look again.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::lane::{Lane, PassStart, Source};
use crate::{
    clock, random,
    store::{self, ListPosition, Scan, ScanSchedule, journals_of},
    telemetry::background::BackgroundTask,
};

const MIN_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1000;
/// All replicas read the same list, so each one shuffles it, or they would all try the same journal
/// next. A journal is overtaken by fewer than this many attempts in each slot.
const SHUFFLED_PER_SLOT: usize = 16;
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
/// Returns the time of the slowest query.
async fn pass(lane: &Arc<Lane>, scan: Scan) -> store::Result<Duration> {
    let journals = journals_of(lane.engine.store())?;
    let slots = lane.engine.settings.workflows.worker_concurrency;
    let shuffled = slots * SHUFFLED_PER_SLOT;
    let page_size = shuffled.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE);
    let began_at = PassStart::default();
    let mut after = ListPosition::START;
    let mut slowest = Duration::ZERO;
    loop {
        let asked = clock::now();
        let page = journals.list_due(lane.workflow, scan.ages(), after, page_size);
        let mut page = page.await?;
        slowest = slowest.max(asked.elapsed());
        page.retain(|due| began_at.get().is_none_or(|began_at| due.time <= *began_at));
        let next = page.last().copied().filter(|_| page.len() == page_size);
        // The oldest journals of a pass always get the first slots.
        let in_order = if after == ListPosition::START {
            slots
        } else {
            0
        };
        for group in page
            .get_mut(in_order..)
            .unwrap_or_default()
            .chunks_mut(shuffled)
        {
            group.sort_by_cached_key(|_| random::jitter());
        }
        for due in page {
            let source = Source::Listed(Arc::clone(&began_at));
            lane.spawn_attempt(due.key, source).await;
        }
        let Some(next) = next else {
            return Ok(slowest);
        };
        after = next;
    }
}
