//! Lists the due journals of a workflow with a rate, oldest first.
//!
//! It never polls early, because that would only find more journals that wait for their turn.

use std::{sync::Arc, time::Duration};

use tokio::{select, time::sleep_until};

use super::{
    lane::{Lane, Source},
    urgent::continue_urgent,
};
use crate::{
    clock,
    store::{self, AgeRange, ListPosition},
    telemetry::background::BackgroundTask,
};

/// A pass can take days. So at this interval it returns to the journals that are still due behind
/// it, for example because their takeover has failed.
const CATCH_UP_INTERVAL: Duration = Duration::from_mins(1);

pub(super) async fn poll_with_rate(lane: &Arc<Lane>) {
    let task = BackgroundTask::new("worker");
    let workflow = lane.workflow;
    let consequence = format!("the worker cannot list the due journals of `{workflow}`");
    let interval = lane.engine.settings.workflows.worker_interval;
    loop {
        let next_pass = clock::after(interval);
        let passed = select! {
            biased;
            passed = task.attempt(&consequence, pass(lane)) => passed,
            never = continue_urgent(lane) => match never {},
        };
        sleep_until(passed.map_or_else(|| clock::after(interval), |()| next_pass)).await;
    }
}

async fn pass(lane: &Arc<Lane>) -> store::Result<()> {
    let mut next_page = Some(ListPosition::START);
    let mut catch_up_at = clock::after(CATCH_UP_INTERVAL);
    while let Some(after) = next_page {
        let page = lane.list_due(AgeRange::ALL, after).await?;
        for due in &page.positions {
            lane.spawn_attempt(due.key, Source::Queued).await;
            if clock::now() >= catch_up_at {
                let oldest = lane.list_due(AgeRange::ALL, ListPosition::START).await?;
                for missed in oldest.positions.iter().take_while(|missed| *missed < due) {
                    lane.spawn_attempt(missed.key, Source::Queued).await;
                }
                catch_up_at = clock::after(CATCH_UP_INTERVAL);
            }
        }
        next_page = page.next;
    }
    Ok(())
}
