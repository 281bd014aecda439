//! Lists the due journals of one workflow, and decides when to look again.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use tokio::{
    select,
    sync::Notify,
    time::{sleep, sleep_until, timeout},
};

use super::{
    lane::{Lane, PassStart, Source},
    urgent::continue_urgent,
};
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
/// With a rate, a pass can take days. So it returns to the oldest due journal after this time, in
/// case it could not take that journal over.
const RATED_PASS_RESTART_INTERVAL: Duration = Duration::from_mins(1);

pub(super) async fn poll(lane: &Arc<Lane>, more_work: &Notify) {
    let mut poller = Poller {
        lane,
        schedule: ScanSchedule::new(MAX_FULL_SCAN_PAUSE),
        task: BackgroundTask::new("worker"),
    };
    let interval = lane.engine.settings.workflows.worker_interval;
    // With a rate, an early poll would only find more journals that wait for their turn.
    while lane.has_rate() {
        let next_round = clock::after(interval);
        select! {
            biased;
            () = poller.round() => {}
            () = continue_urgent(lane) => {}
        }
        sleep_until(next_round.max(clock::after(interval / BUSY_POLLS))).await;
    }
    // The pause is short while there is more work, and then doubles.
    let mut pause = interval;
    loop {
        poller.round().await;
        let min_pause = interval / BUSY_POLLS;
        pause = match join(timeout(pause, more_work.notified()), sleep(min_pause)).await {
            (Ok(()), ()) => min_pause,
            (Err(_), ()) => interval.min(pause * 2),
        };
    }
}

struct Poller<'a> {
    lane: &'a Arc<Lane>,
    schedule: ScanSchedule,
    task: BackgroundTask,
}

impl Poller<'_> {
    async fn round(&mut self) {
        let workflow = self.lane.workflow;
        let consequence = format!("the worker cannot list the due journals of `{workflow}`");
        for scan in self.schedule.next_round() {
            let began = clock::now();
            let Some(took) = self.task.attempt(&consequence, pass(self.lane, scan)).await else {
                return self.failed(scan, began.elapsed());
            };
            self.schedule.succeeded(scan, took);
        }
    }

    fn failed(&mut self, scan: Scan, took: Duration) {
        if self.lane.has_rate() && took > RATED_PASS_RESTART_INTERVAL {
            // The pass has waited for turns, and not for a slow index. The old schedule would now put
            // everything that was started during this pass before the older backlog.
            self.schedule = ScanSchedule::new(MAX_FULL_SCAN_PAUSE);
        } else {
            self.schedule.failed(scan, took);
        }
    }
}

/// Starts an attempt for each due journal of the `scan`. Journals that become due meanwhile wait for
/// the next pass, so that a pass ends and the worker comes back to all that it has missed. The cursor
/// moves past journals that stay due, such as unreadable ones.
///
/// Returns the time of the slowest query.
async fn pass(lane: &Arc<Lane>, scan: Scan) -> store::Result<Duration> {
    let journals = journals_of(lane.engine.store())?;
    // With a rate, replicas rarely begin at the same moment, so they can keep the order.
    let shuffled = match lane.engine.settings.workflows.worker_concurrency {
        _ if lane.has_rate() => 1,
        slots => slots * SHUFFLED_PER_SLOT,
    };
    let page_size = shuffled.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE);
    let began_at = PassStart::default();
    let mut after = ListPosition::START;
    let mut restart_at = clock::after(RATED_PASS_RESTART_INTERVAL);
    let mut slowest = Duration::ZERO;
    loop {
        let asked = clock::now();
        let page = journals.list_due(lane.workflow, scan.ages(), after, page_size);
        let mut page = page.await?;
        slowest = slowest.max(asked.elapsed());
        page.retain(|due| began_at.get().is_none_or(|began_at| due.time <= *began_at));
        let mut next = page.last().copied().filter(|_| page.len() == page_size);
        for group in page.chunks_mut(shuffled) {
            group.sort_by_cached_key(|_| random::jitter());
        }
        for due in page {
            let source = Source::Listed(Arc::clone(&began_at));
            lane.spawn_attempt(due.key, source).await;
            if lane.has_rate() && clock::now() >= restart_at {
                restart_at = clock::after(RATED_PASS_RESTART_INTERVAL);
                next = Some(ListPosition::START);
                break;
            }
        }
        let Some(next) = next else {
            return Ok(slowest);
        };
        after = next;
    }
}
