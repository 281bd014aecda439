//! For how long the memory store blocks a thread.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore, Settings,
    operator::JournalFilter,
    store::{Entry, Fingerprint, Record, StorageKey, Store as _, Token},
    workflow::{Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::sleep;

use crate::{
    clock::{cpu_seconds, longest_poll},
    stats::print_time,
};

const RETENTION: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Job;

impl Workflow for Job {
    const NAME: &str = "job";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
        Ok(())
    }
}

pub(crate) async fn report() {
    for (name, records) in [("10k", 10_000), ("100k", 100_000), ("1M", 1_000_000)] {
        purge(name, records).await;
    }
    for (name, journals) in [("1k", 1000), ("10k", 10_000), ("100k", 100_000)] {
        search(name, journals).await;
    }
}

/// Prints the time of the whole `work` beside that of its longest poll.
async fn print(group: &str, work: impl Future<Output = ()>) {
    let mut longest = 0.0;
    let total = cpu_seconds(async { longest = longest_poll(work).await }).await;
    print_time(&format!("{group}/total"), &[total]);
    print_time(&format!("{group}/longest_poll"), &[longest]);
}

fn store() -> MemoryStore {
    MemoryStore::new().try_max_bytes(1 << 30).expect("a limit")
}

async fn purge(name: &str, records: u64) {
    let store = store();
    for number in 0..records {
        let key = StorageKey::from_bytes(Sha256::digest(number.to_le_bytes()).into());
        let (fingerprint, body) = (Fingerprint::from_parts(1, [0; 32]), vec![0; 50].into());
        let record = Arc::new(Record::new(fingerprint, StatusCode::OK, [], Some(body)));
        let token = Token::unique();
        let put = store.put(&key, Entry::Record { token, record }, RETENTION);
        put.await.expect("room");
    }
    sleep(RETENTION).await;
    let purge = async { assert_eq!(store.purge().await.expect("a purge"), records) };
    print(&format!("memory_purge_{name}"), purge).await;
}

async fn search(name: &str, journals: usize) {
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(Settings::default().workflows(|workflows| workflows.worker_concurrency(0)))
        .store(store())
        .workflow::<Job>(())
        .build();
    let runtime = runtime.expect("a runtime");
    for number in 0..journals {
        let id = format!("job-{number}");
        runtime.start(&id, Job).await.expect("room");
    }
    let (operator, filter) = (runtime.operator(), JournalFilter::new().reference("none"));
    let search = async {
        assert_eq!(operator.count(&filter).await.expect("a count"), 0);
        assert_eq!(
            operator.journal_stats().await.expect("counts").open,
            journals
        );
    };
    print(&format!("memory_search_{name}"), search).await;
}
