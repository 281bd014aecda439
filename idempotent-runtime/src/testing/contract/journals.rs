//! Checks that a store returns a journal as it was written, with the times of its own clock.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::requests::{
    LONG, SETTLE_DELAY, TestRequests, is_unchanged, new_key, schedule, with_timeout,
};
use crate::{
    clock,
    store::{Entry, Fingerprint, JournalEntry, JournalState, Put, StorageKey, Swap},
};

/// How much the clock of the store may run ahead of ours during one check.
const MAX_DRIFT: Duration = Duration::from_secs(1);

type Change = fn(&mut JournalEntry);

/// Unusual journals, which a store may change by mistake.
const JOURNALS: [(&str, Change); 14] = [
    ("no effect", |journal| journal.state = JournalState::Empty),
    ("a step in doubt", |journal| {
        journal.state = JournalState::InDoubt;
    }),
    ("a wait", |journal| journal.state = JournalState::Waiting),
    ("a time from which it is stuck", |journal| {
        journal.stuck_since = Some(1 << 42);
    }),
    ("no caller", |journal| journal.caller = None),
    ("an opening time", |journal| {
        journal.opened_at = Some(1 << 40);
    }),
    ("a due time", |journal| {
        journal.schedule = Some(schedule("contract", Some(LONG + Duration::from_millis(1))));
    }),
    ("a due time in a year", |journal| {
        journal.schedule = Some(schedule("contract", Some(Duration::from_hours(365 * 24))));
    }),
    ("a schedule without a due time", |journal| {
        journal.schedule = Some(schedule("contract", None));
    }),
    ("a workflow name of 64 characters", |journal| {
        journal.schedule = Some(schedule(&"Az.09_-x".repeat(8), Some(Duration::ZERO)));
    }),
    ("empty content", |journal| journal.content = Bytes::new()),
    ("content with all bytes", |journal| {
        journal.content = (0..=255).collect();
    }),
    ("content of 1 MiB", |journal| {
        journal.content = vec![b'x'; 1 << 20].into();
    }),
    ("an unknown fingerprint scheme", |journal| {
        journal.fingerprint = Fingerprint::from_parts(255, [7; 32]);
    }),
];

pub(super) async fn check(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    if !requests.has_journals() {
        return;
    }
    for (name, change) in JOURNALS {
        let key = new_key();
        violations.extend(check_fields(requests, &key, name, change).await.err());
        requests.clean_up(&key).await;
    }
    let key = new_key();
    violations.extend(check_times(requests, &key).await.err());
    requests.clean_up(&key).await;
}

async fn check_fields(
    requests: &TestRequests,
    key: &StorageKey,
    name: &str,
    change: Change,
) -> Result<(), String> {
    let [first, _, other] = &requests.all;
    let mut expected = None;
    for request in [first, other] {
        let mut journal = request.journal_entry(JournalState::Open);
        change(&mut journal);
        let entry = Entry::Journal(Box::new(journal.clone()));
        match expected.replace(entry.version()) {
            None => drop(requests.send(key, request, Some(entry)).await?),
            Some(expected) => drop(requests.swap(key, expected, Some(entry)).await?),
        }
        if !is_unchanged(&journal, &read(requests, key).await?) {
            return Err(format!("a journal with {name} came back with changes"));
        }
    }
    Ok(())
}

async fn check_times(requests: &TestRequests, key: &StorageKey) -> Result<(), String> {
    let [first, retry, _] = &requests.all;
    let journal = first.journal(JournalState::Open);
    let version = journal.version();
    let start = Instant::now();
    requests.send(key, first, Some(journal.clone())).await?;
    sleep(SETTLE_DELAY).await;
    let opened = read(requests, key).await?;
    require(
        [opened.opened_at, opened.stuck_since] == [Some(opened.written_at); 2],
        "`put` must set `written_at`, and a missing `opened_at` or `stuck_since`, to the time of \
         the write",
    )?;
    let plausible_age =
        clock::to_millis(SETTLE_DELAY / 2)..clock::to_millis(start.elapsed() + MAX_DRIFT);
    require(
        plausible_age.contains(&opened.read_at.saturating_sub(opened.written_at)),
        "`get` must set `read_at` to the time of the read, in milliseconds",
    )?;
    // A retry learns from this reply whether the lease of the owner has expired.
    let rejection = requests.put(key, &retry.claim(LONG), LONG).await?;
    require(
        matches!(rejection, Put::Rejected { stored: Entry::Journal(stored) }
            if stored.written_at == opened.written_at && stored.read_at >= opened.read_at),
        "a rejected `put` must keep `written_at`, and set `read_at` to the time of the read",
    )?;

    // The renewal of a lease writes the same journal with the same version.
    let same = Entry::Journal(Box::new(opened.clone()));
    let answer = requests.swap(key, version, Some(same)).await?;
    let renewed = read(requests, key).await?;
    require(
        renewed.written_at >= opened.read_at
            && answer
                == Swap::Written {
                    at: renewed.written_at,
                },
        "`swap` must set `written_at` to the time of the write, and return this time",
    )?;

    requests.swap(key, version, Some(journal)).await?;
    let reopened = read(requests, key).await?;
    require(
        [reopened.opened_at, reopened.stuck_since] == [Some(reopened.written_at); 2],
        "`swap` must set a missing `opened_at` or `stuck_since` to the time of the write",
    )
}

pub(super) async fn read(
    requests: &TestRequests,
    key: &StorageKey,
) -> Result<JournalEntry, String> {
    match with_timeout(requests.store.get(key)).await? {
        Some(Entry::Journal(journal)) => Ok(*journal),
        other => Err(format!(
            "a journal came back as {}",
            requests.describe(other.as_ref())
        )),
    }
}

fn require(is_kept: bool, rule: &str) -> Result<(), String> {
    if is_kept {
        return Ok(());
    }
    Err(format!("a journal has a wrong time: {rule}"))
}
