//! The time to find the due journals, beside few and beside many that are parked or not due.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream};
use idempotent_runtime::{
    store::{
        Entry, Put,
        unstable::{AgeRange, JournalEntry, JournalList, ListPosition, Schedule},
    },
    workflow::Workflow as _,
};

use super::{
    backend::{Backend, STORES, storage_key},
    service::{CLIENTS, Payment, Service},
    stats,
};

const DUE: usize = 100;
const FEW: usize = 1_000;
const MANY: usize = 100_000;
const ROUNDS: usize = 201;

pub(crate) async fn report() {
    let journal = real_journal().await;
    for name in STORES {
        let backends = [Backend::start(name).await, Backend::start(name).await];
        fill(&backends[0], &journal, FEW).await;
        fill(&backends[1], &journal, MANY).await;
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (backend, times) in backends.iter().zip(&mut times) {
                let store = backend.store();
                let journals = store.journals().expect("a store with journals");
                let start = Instant::now();
                // With a higher limit, the store must also find out that no other journal is due.
                let due =
                    journals.list_due(Payment::NAME, AgeRange::ALL, ListPosition::START, DUE + 1);
                let due = due.await.expect("a list");
                times.push(start.elapsed().as_secs_f64());
                assert_eq!(due.len(), DUE);
            }
        }
        stats::print_comparison(&format!("{name}_due"), &["1k", "100k"], &times);
    }
}

/// Returns the journal that a failed payment has left.
async fn real_journal() -> JournalEntry {
    let store = Backend::start("memory").await.store();
    Service::new(Arc::clone(&store)).open_journals(1).await;
    let journals = store.journals().expect("a store with journals");
    let listed = journals
        .list(JournalList::Open, ListPosition::START, 1)
        .await;
    listed.expect("a list").remove(0).1
}

/// Writes copies of the journal. Half of the `others` are parked. The due journals are the newest.
async fn fill(backend: &Backend, journal: &JournalEntry, others: usize) {
    let store = backend.store();
    stream::iter(0..others + DUE)
        .for_each_concurrent(CLIENTS, async |number| {
            let due_in = if number < others {
                number.is_multiple_of(2).then_some(Duration::from_hours(1))
            } else {
                Some(Duration::ZERO)
            };
            let mut copy = journal.clone();
            copy.opened_at = None;
            copy.caller = None;
            copy.schedule = Some(Schedule {
                workflow: Payment::NAME.to_owned(),
                due_in,
            });
            let copy = Entry::Journal(Box::new(copy));
            let written = store.put(&storage_key(number), copy, Duration::MAX).await;
            assert!(matches!(written, Ok(Put::Written { .. })), "{written:?}");
        })
        .await;
    backend.vacuum().await;
}
