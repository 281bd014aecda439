//! Continues the journals that are due, without their clients.
//!
//! The worker is one more retry. It takes over a journal by the same compare-and-set as a request,
//! so every replica runs it all the time.

// Each registered workflow has a `Lane`. Its keys come from two queues of this process, for the
// journals that were started or woken here, and from the store:
//
//   poll.rs         lists the journals that are due
//   rated_poll.rs   does the same for a workflow with a rate
//   urgent.rs       reads ahead of it, for the journals that must not wait behind a backlog
//   lane.rs         waits for a turn and a slot, and spawns the attempt
//   takeover.rs     takes over the journal, and runs the attempt
//
// `lag.rs` reports for how long due journals have waited.

mod poll;
mod rated_poll;
mod urgent;
mod lag;
mod lane;
mod turns;
mod takeover;

use std::sync::Arc;

use futures_util::future::{join, join_all, join3};
use tokio::{runtime::Handle, task::JoinHandle};

#[cfg(feature = "testing")]
pub(crate) use self::takeover::Takeover;
use self::{
    lag::report_lag,
    lane::{Lane, Source},
    poll::poll,
    rated_poll::poll_with_rate,
};
use super::{
    gauges::update_gauges,
    registry::{DueKeys, Registered, Registry},
};
use crate::{engine::Engine, telemetry::metrics};

impl Registry {
    /// Starts the worker and the gauges, unless they run. A request with a workflow calls this too,
    /// in case the Tokio runtime in which they were started has ended.
    pub(crate) fn start_worker(self: &Arc<Self>, engine: &Arc<Engine>) {
        let mut task = self.worker_task.lock();
        if !self.shutdown.is_cancelled()
            && task.as_ref().is_none_or(JoinHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            let gauges = update_gauges(Arc::downgrade(engine));
            let worker = run(Arc::clone(engine), Arc::clone(self));
            *task = Some(runtime.spawn(async {
                join(worker, gauges).await;
            }));
        }
    }

    /// The worker starts no further attempt, and its attempts start no further step.
    pub(crate) fn stop_worker(&self) {
        self.shutdown.cancel();
    }
}

async fn run(engine: Arc<Engine>, registry: Arc<Registry>) {
    let workflows = registry.workflows.iter().map(|workflow| {
        metrics::begin_workflow(workflow.name);
        let lag = report_lag(&engine, workflow.name, registry.rate_of(workflow.name));
        join(work_on(&engine, &registry, workflow), lag)
    });
    let workflows = join_all(workflows);
    registry.shutdown.run_until_cancelled(workflows).await;
}

async fn work_on(engine: &Arc<Engine>, registry: &Arc<Registry>, workflow: &Registered) {
    if !engine.settings.workflows.has_worker() {
        return;
    }
    let lane = Lane::new(engine, registry, workflow.name);
    let started = receive(&lane, &workflow.started, Source::Queued);
    let woken = receive(&lane, &workflow.woken, Source::Urgent);
    if registry.rate_of(workflow.name).is_some() {
        join3(poll_with_rate(&lane), started, woken).await;
    } else {
        join3(poll(&lane, &workflow.more_work), started, woken).await;
    }
}

/// Continues the journals that this process has started or woken.
async fn receive(lane: &Arc<Lane>, due_keys: &DueKeys, source: Source) {
    let mut due_keys = due_keys.receiver.lock().await;
    while let Some(key) = due_keys.recv().await {
        lane.spawn_attempt(key, source.clone()).await;
    }
}
