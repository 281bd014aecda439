//! Checks how long an entry is stored.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::requests::{LONG, TestRequests, WRITTEN, compare, new_key, retry_if_busy, with_timeout};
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
        if requests.has_journals() {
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
    for (key, case) in keys.iter().zip(cases) {
        let mut previous = None;
        for write in &case.writes {
            let (TimedWrite::Put(entry, lifetime) | TimedWrite::Swap(entry, lifetime)) =
                write.clone();
            if let (TimedWrite::Swap(..), Some(expected)) =
                (write, previous.replace(entry.version()))
            {
                let journals = requests.journals()?;
                retry_if_busy(|| journals.swap(key, expected, Some(entry.clone()), lifetime))
                    .await?;
            } else {
                requests.put(key, &entry, lifetime).await?;
            }
        }
    }
    let half = start + short / 2;
    let end = Instant::now() + short * 6 / 5;
    let mut violations = Vec::new();
    for (time, checkpoint) in [(half, Checkpoint::Halfway), (end, Checkpoint::End)] {
        let is_end = checkpoint == Checkpoint::End;
        sleep_until(time).await;
        while with_timeout(requests.store.purge()).await? > 0 {}
        for (key, case) in keys.iter().zip(cases) {
            let name = case.name;
            // The claims of a store in the memory of the process do not expire, because they
            // disappear together with the process.
            let is_kept = requests.store.is_in_process() && case.halfway == CLAIM;
            let wanted = if is_end && !is_kept {
                case.at_end
            } else {
                case.halfway
            };
            let when = if is_end { "Later" } else { "Soon afterwards" };
            let situation = format!("{name}. {when} the key is read");
            violations.extend(compare(&situation, &requests.read(key).await?, wanted).err());
            if is_end && wanted == "nothing" {
                let answer = requests.send(key, other, Some(other.claim(LONG))).await?;
                let situation = format!("{name}. Later another request puts a claim");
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
enum TimedWrite {
    Put(Entry, Duration),
    /// Replaces the entry of the previous write.
    Swap(Entry, Duration),
}

struct Case {
    name: &'static str,
    writes: Vec<TimedWrite>,
    /// The expected entry after half of the time `short`.
    halfway: &'static str,
    /// The expected entry after `short` has passed.
    at_end: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Checkpoint {
    Halfway,
    End,
}

fn put_cases(requests: &TestRequests, short: Duration) -> [Case; 9] {
    let [first, retry, _] = &requests.all;
    let brief = short / 4;
    let claim = |lease| TimedWrite::Put(first.claim(lease), lease);
    let record = |lifetime| TimedWrite::Put(first.record(), lifetime);
    [
        Case {
            name: "a request puts a claim with a short lifetime",
            writes: vec![claim(short)],
            halfway: CLAIM,
            at_end: "nothing",
        },
        Case {
            name: "a request renews its claim",
            writes: vec![claim(brief), claim(short)],
            halfway: CLAIM,
            at_end: "nothing",
        },
        Case {
            name: "a request has a claim, so the store rejects the claim of a retry",
            writes: vec![claim(short), TimedWrite::Put(retry.claim(LONG), LONG)],
            halfway: CLAIM,
            at_end: "nothing",
        },
        Case {
            name: "a request puts a record with a short lifetime",
            writes: vec![record(short)],
            halfway: RECORD,
            at_end: "nothing",
        },
        Case {
            name: "a request puts its record twice. The second put must not extend the lifetime",
            writes: vec![record(short), record(LONG)],
            halfway: RECORD,
            at_end: "nothing",
        },
        Case {
            name: "a request replaces its claim with a record that expires earlier",
            writes: vec![claim(LONG), record(short)],
            halfway: RECORD,
            at_end: "nothing",
        },
        Case {
            name: "a request replaces its claim with a record that expires later",
            writes: vec![claim(brief), record(LONG)],
            halfway: RECORD,
            at_end: RECORD,
        },
        Case {
            name: "a record is put with a lifetime of zero",
            writes: vec![record(Duration::ZERO)],
            halfway: "nothing",
            at_end: "nothing",
        },
        Case {
            name: "a request puts a record with a lifetime of a week",
            writes: vec![record(WEEK)],
            halfway: RECORD,
            at_end: RECORD,
        },
    ]
}

fn swap_cases(requests: &TestRequests, short: Duration) -> [Case; 7] {
    let [first, ..] = &requests.all;
    let claim = |lease| TimedWrite::Put(first.claim(lease), lease);
    let to_record = |lifetime| TimedWrite::Swap(first.record(), lifetime);
    let empty = || first.journal(JournalState::Empty);
    let open = || TimedWrite::Put(first.journal(JournalState::Open), Duration::MAX);
    let to_open = || TimedWrite::Swap(first.journal(JournalState::Open), Duration::MAX);
    [
        Case {
            name: "a claim is swapped for a record that expires earlier",
            writes: vec![claim(LONG), to_record(short)],
            halfway: RECORD,
            at_end: "nothing",
        },
        Case {
            name: "a record is swapped for a record that expires later",
            writes: vec![TimedWrite::Put(first.record(), short), to_record(LONG)],
            halfway: RECORD,
            at_end: RECORD,
        },
        Case {
            name: "a claim is swapped for an open journal",
            writes: vec![claim(short), to_open()],
            halfway: JOURNAL,
            at_end: JOURNAL,
        },
        Case {
            name: "an empty journal is swapped for an open journal",
            writes: vec![TimedWrite::Put(empty(), short), to_open()],
            halfway: JOURNAL,
            at_end: JOURNAL,
        },
        Case {
            name: "a journal is open, so the store rejects a claim",
            writes: vec![open(), claim(short)],
            halfway: JOURNAL,
            at_end: JOURNAL,
        },
        Case {
            name: "an open journal is swapped for an empty journal",
            writes: vec![open(), TimedWrite::Swap(empty(), short)],
            halfway: EMPTY_JOURNAL,
            at_end: "nothing",
        },
        Case {
            name: "an open journal is swapped for a record",
            writes: vec![open(), to_record(short)],
            halfway: RECORD,
            at_end: "nothing",
        },
    ]
}
