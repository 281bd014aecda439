//! Checks how long an entry is stored.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::requests::{LONG, TestRequests, WRITTEN, compare, in_time, new_key};
use crate::store::{Entry, JournalState, StorageKey};

/// The times after which entries expire in this check. The check begins with the shortest time. If
/// the store is too slow for it, the check is repeated with the next time.
const SHORT: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(16),
];
const WEEK: Duration = Duration::from_hours(7 * 24);
const CLAIM: &str = "the first request's claim";
const RECORD: &str = "the first request's record";
const JOURNAL: &str = "the first request's journal";
const EMPTY_JOURNAL: &str = "the first request's empty journal";

pub(super) async fn check(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    for short in SHORT {
        let mut cases = Vec::from(put_cases(requests, short));
        if requests.has_swap().await {
            cases.extend(swap_cases(requests, short));
        }
        let keys: Vec<_> = cases.iter().map(|_| new_key()).collect();
        let result = check_with(requests, short, &keys, &cases).await;
        for key in &keys {
            requests.clean_up(key).await;
        }
        match result {
            Ok(None) => {}
            Ok(Some(found)) => return violations.extend(found),
            Err(violation) => return violations.extend([violation]),
        }
    }
    violations.insert("the store is too slow to measure how long it keeps an entry".to_owned());
}

/// Returns `None` if the store was too slow for a valid result.
async fn check_with(
    requests: &TestRequests,
    short: Duration,
    keys: &[StorageKey],
    cases: &[Case],
) -> Result<Option<Vec<String>>, String> {
    let [.., other] = &requests.all;
    let start = Instant::now();
    for (key, (_, writes, _)) in keys.iter().zip(cases) {
        let mut previous = None;
        for write in writes {
            let (Write::Put(entry, lifetime) | Write::Swap(entry, lifetime)) = write.clone();
            if let (Write::Swap(..), Some(expected)) = (write, previous.replace(entry.version())) {
                in_time(requests.store.swap(key, expected, Some(entry), lifetime)).await?;
            } else {
                in_time(requests.store.put(key, entry, lifetime)).await?;
            }
        }
    }
    let (half, end) = (start + short / 2, Instant::now() + short * 6 / 5);
    let mut violations = Vec::new();
    for (time, is_end) in [(half, false), (end, true)] {
        sleep_until(time).await;
        while in_time(requests.store.purge()).await? > 0 {}
        for (key, (case, _, [at_half, at_end])) in keys.iter().zip(cases) {
            // The claims of a store in the memory of the process do not expire, because they
            // disappear together with the process.
            let is_kept = requests.store.is_in_process() && *at_half == CLAIM;
            let wanted = if is_end && !is_kept { at_end } else { at_half };
            let when = if is_end { "Later" } else { "Soon afterwards" };
            let situation = format!("{case}. {when} the key is read");
            violations.extend(compare(&situation, &requests.read(key).await?, wanted).err());
            if is_end && *wanted == "nothing" {
                let answer = requests.send(key, other, Some(other.claim(LONG))).await?;
                let situation = format!("{case}. Later another request puts a claim");
                violations.extend(compare(&situation, &answer, WRITTEN).err());
            }
        }
        if !is_end && Instant::now() >= start + short {
            return Ok(None);
        }
    }
    Ok(Some(violations))
}

/// An entry with its lifetime.
#[derive(Clone)]
enum Write {
    Put(Entry, Duration),
    /// Replaces the entry of the previous write.
    Swap(Entry, Duration),
}

/// The name of the case, its writes, and what must be stored at two moments: after half of the time
/// `short`, and when `short` has passed.
type Case = (&'static str, Vec<Write>, [&'static str; 2]);

fn put_cases(requests: &TestRequests, short: Duration) -> [Case; 10] {
    let [first, retry, _] = &requests.all;
    let brief = short / 4;
    let claim = |lease| Write::Put(first.claim(lease), lease);
    let record = |lifetime| Write::Put(first.record(), lifetime);
    [
        (
            "a request puts a claim with a short lifetime",
            vec![claim(short)],
            [CLAIM, "nothing"],
        ),
        (
            "a request puts a claim with a short lease and a long lifetime",
            vec![Write::Put(first.claim(short), LONG)],
            [CLAIM, "the first request's expired claim"],
        ),
        (
            "a request renews its claim",
            vec![claim(brief), claim(short)],
            [CLAIM, "nothing"],
        ),
        (
            "a request has a claim, so the store refuses the claim of a retry",
            vec![claim(short), Write::Put(retry.claim(LONG), LONG)],
            [CLAIM, "nothing"],
        ),
        (
            "a request puts a record with a short lifetime",
            vec![record(short)],
            [RECORD, "nothing"],
        ),
        (
            "a request puts its record twice. The second put must not prolong the lifetime",
            vec![record(short), record(LONG)],
            [RECORD, "nothing"],
        ),
        (
            "a request replaces its claim with a record that expires earlier",
            vec![claim(LONG), record(short)],
            [RECORD, "nothing"],
        ),
        (
            "a request replaces its claim with a record that expires later",
            vec![claim(brief), record(LONG)],
            [RECORD; 2],
        ),
        (
            "a record is put with a lifetime of zero",
            vec![record(Duration::ZERO)],
            ["nothing"; 2],
        ),
        (
            "a request puts a record with a lifetime of a week",
            vec![record(WEEK)],
            [RECORD; 2],
        ),
    ]
}

fn swap_cases(requests: &TestRequests, short: Duration) -> Vec<Case> {
    let [first, ..] = &requests.all;
    let claim = |lease| Write::Put(first.claim(lease), lease);
    let to_record = |lifetime| Write::Swap(first.record(), lifetime);
    let mut cases = vec![
        (
            "a claim is swapped for a record that expires earlier",
            vec![claim(LONG), to_record(short)],
            [RECORD, "nothing"],
        ),
        (
            "a record is swapped for a record that expires later",
            vec![Write::Put(first.record(), short), to_record(LONG)],
            [RECORD; 2],
        ),
    ];
    if requests.store.has_journals() {
        let empty = || first.journal(JournalState::Empty);
        let open = || Write::Put(first.journal(JournalState::Open), Duration::MAX);
        let to_open = || Write::Swap(first.journal(JournalState::Open), Duration::MAX);
        cases.extend([
            (
                "a claim is swapped for an open journal",
                vec![claim(short), to_open()],
                [JOURNAL; 2],
            ),
            (
                "an empty journal is swapped for an open journal",
                vec![Write::Put(empty(), short), to_open()],
                [JOURNAL; 2],
            ),
            (
                "a journal is open, so the store refuses a claim",
                vec![open(), claim(short)],
                [JOURNAL; 2],
            ),
            (
                "an open journal is swapped for an empty journal",
                vec![open(), Write::Swap(empty(), short)],
                [EMPTY_JOURNAL, "nothing"],
            ),
            (
                "an open journal is swapped for a record",
                vec![open(), to_record(short)],
                [RECORD, "nothing"],
            ),
        ]);
    }
    cases
}
