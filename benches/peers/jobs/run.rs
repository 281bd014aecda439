//! One run: a variant enqueues jobs in a new database, and then its workers finish them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use sqlx::PgPool;
use tokio::{task::JoinSet, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{database::Database, provider::Provider, variant::Variant};

pub(crate) const JOBS: i64 = 20_000;
pub(crate) const SLOW_CALL: Duration = Duration::from_millis(50);
/// A run ends after this time if it has made less than half of its calls.
const CUT_OFF: Duration = Duration::from_secs(10);
/// A run that still has unfinished jobs after this further time has lost them.
const FINISH_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) struct Backlog {
    pub(crate) database: Database,
    /// The WAL of enqueueing the jobs.
    pub(crate) wal_bytes: i64,
    variant: Variant,
    jobs: i64,
}

pub(crate) struct Outcome {
    /// The jobs that the database has recorded as finished.
    pub(crate) finished: i64,
    /// The WAL of the workers.
    pub(crate) wal_bytes: i64,
    elapsed: Duration,
    is_cut_off: bool,
}

impl Backlog {
    pub(crate) async fn enqueue(variant: Variant, jobs: i64) -> Self {
        let database = Database::start().await;
        variant.migrate(&database.pool).await;
        let wal_before = database.wal_position().await;
        variant.enqueue(&database.pool, jobs).await;
        let wal_bytes = database.wal_position().await - wal_before;
        assert_eq!(database.number(variant.count_unfinished()).await, jobs);
        database.analyze().await;
        Self {
            database,
            wal_bytes,
            variant,
            jobs,
        }
    }

    /// Runs one worker on each pool, and checks that no job was lost or has run twice.
    pub(crate) async fn work_off(&self, pools: Vec<PgPool>, call_time: Duration) -> Outcome {
        let provider = Arc::new(Provider::new(call_time));
        let stop = CancellationToken::new();
        let mut workers = Vec::new();
        for pool in pools {
            let worker = self
                .variant
                .worker(pool, Arc::clone(&provider), stop.clone());
            workers.push(worker.await);
        }

        let wal_before = self.database.wal_position().await;
        let start = Instant::now();
        let workers = JoinSet::from_iter(workers);
        let (end, unfinished) = self.wait_for_end(&provider).await;
        let wal_bytes = self.database.wal_position().await - wal_before;
        stop.cancel();
        workers.join_all().await;

        let finished = self.jobs - unfinished;
        provider.assert_no_duplicates();
        assert!(
            provider.accepted_calls() >= finished,
            "a job was finished without its call"
        );
        Outcome {
            finished,
            wal_bytes,
            elapsed: end - start,
            is_cut_off: unfinished > 0,
        }
    }

    /// Returns when the run ended, and how many jobs were unfinished then.
    async fn wait_for_end(&self, provider: &Provider) -> (Instant, i64) {
        let count_unfinished = self.variant.count_unfinished();
        let half_done = timeout(CUT_OFF, provider.wait_for_calls(self.jobs / 2));
        if half_done.await.is_err() {
            return (Instant::now(), self.database.number(count_unfinished).await);
        }
        let finished = timeout(FINISH_TIMEOUT, async {
            // Counting rows would slow the database down, so it begins after the last call.
            provider.wait_for_calls(self.jobs).await;
            self.database.wait_for_zero(count_unfinished).await
        });
        (finished.await.expect("all jobs finish"), 0)
    }
}

impl Outcome {
    pub(crate) fn jobs_per_second(&self) -> f64 {
        self.finished as f64 / self.elapsed.as_secs_f64()
    }

    pub(crate) fn print_speed(&self, name: &str) {
        let note = if self.is_cut_off { " (cut off)" } else { "" };
        println!("JOBS_PER_S {name} {:.0}{note}", self.jobs_per_second());
    }
}
