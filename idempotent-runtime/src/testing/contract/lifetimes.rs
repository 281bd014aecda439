//! Checks how long an entry is stored.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::requests::{LONG, TestRequests, WRITTEN, compare, in_time, new_key};
use crate::store::Entry;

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

pub(super) async fn check(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    for short in SHORT {
        match check_with(requests, short).await {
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
) -> Result<Option<Vec<String>>, String> {
    let [.., other] = &requests.all;
    let cases = cases(requests, short);
    let start = Instant::now();
    let keys = cases.each_ref().map(|_| new_key());
    for (key, (_, entries, _)) in keys.iter().zip(&cases) {
        for (entry, lifetime) in entries {
            in_time(requests.store.put(key, entry.clone(), *lifetime)).await?;
        }
    }
    let (half, end) = (start + short / 2, Instant::now() + short * 6 / 5);
    let mut violations = Vec::new();
    for (time, is_end) in [(half, false), (end, true)] {
        sleep_until(time).await;
        while in_time(requests.store.purge()).await? > 0 {}
        for (key, (case, _, [at_half, at_end])) in keys.iter().zip(&cases) {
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

/// The name of the case, the entries to put, each with its lifetime, and what must be stored at two
/// moments: after half of the time `short`, and when `short` has passed.
type Case = (&'static str, Vec<(Entry, Duration)>, [&'static str; 2]);

fn cases(requests: &TestRequests, short: Duration) -> [Case; 10] {
    let [first, retry, _] = &requests.all;
    let brief = short / 4;
    let claim = |lease| (first.claim(lease), lease);
    let record = |lifetime| (first.record(), lifetime);
    [
        (
            "a request puts a claim with a short lifetime",
            vec![claim(short)],
            [CLAIM, "nothing"],
        ),
        (
            "a request puts a claim with a short lease and a long lifetime",
            vec![(first.claim(short), LONG)],
            [CLAIM, "the first request's expired claim"],
        ),
        (
            "a request renews its claim",
            vec![claim(brief), claim(short)],
            [CLAIM, "nothing"],
        ),
        (
            "a request has a claim, so the store refuses the claim of a retry",
            vec![claim(short), (retry.claim(LONG), LONG)],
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
