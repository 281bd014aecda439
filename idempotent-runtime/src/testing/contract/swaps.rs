//! Checks the compare-and-set of a store.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};

use super::requests::{
    SETTLE_DELAY, TestRequest, TestRequests, compare, lifetime, new_key, retry_if_busy,
    with_timeout,
};
use crate::store::{Entry, EntryVersion, JournalState, StorageKey, Swap, journals_of};

const ROUNDS: usize = 3;
const RACING_SWAPS: usize = 20;

pub(super) async fn check(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    if !requests.has_journals() {
        return;
    }
    let [first, _, other] = &requests.all;
    for stored in &requests.entries(first) {
        for new in requests.entries(other) {
            let key = new_key();
            violations.extend(
                check_swaps(requests, &key, stored.as_ref(), new)
                    .await
                    .err(),
            );
            requests.clean_up(&key).await;
        }
    }
    violations.extend(check_expired(requests).await.err());
    for _ in 0..ROUNDS {
        for stored in requests.entries(first).into_iter().flatten() {
            let key = new_key();
            violations.extend(race(requests, key, stored).await.err());
            requests.clean_up(&key).await;
        }
    }
}

/// Sends swaps that expect another kind or another token, and then the swap that must succeed.
async fn check_swaps(
    requests: &TestRequests,
    key: &StorageKey,
    stored: Option<&Entry>,
    new: Option<Entry>,
) -> Result<(), String> {
    let [first, retry, _] = &requests.all;
    requests.send(key, first, stored.cloned()).await?;
    let is_stored = |entry: &Entry| Some(entry.version()) == stored.map(Entry::version);
    let mut expectations: Vec<_> = [first, retry]
        .into_iter()
        .flat_map(|request| requests.entries(request))
        .flatten()
        .collect();
    expectations.sort_by_key(is_stored);
    let before = requests.describe(stored);
    let after = requests.describe(new.as_ref());
    for expected in expectations {
        let name = requests.describe(Some(&expected));
        let situation = format!("swap of {name} for {after} while {before} is stored");
        let (wanted_answer, wanted_entry) = if is_stored(&expected) {
            ("Written".to_owned(), &after)
        } else {
            (format!("Rejected {{ stored: {before} }}"), &before)
        };
        let answer = requests.swap(key, expected.version(), new.clone()).await;
        let answer = answer.map_err(|error| format!("{situation}: {error:#}"))?;
        compare(&situation, &describe(requests, &answer), &wanted_answer)?;
        let situation = format!("stored after a {situation}");
        compare(&situation, &requests.read(key).await?, wanted_entry)?;
    }
    Ok(())
}

async fn check_expired(requests: &TestRequests) -> Result<(), String> {
    let [first, retry, _] = &requests.all;
    for new in [Some(retry.record()), None] {
        let key = new_key();
        requests.put(&key, &first.record(), Duration::ZERO).await?;
        sleep(SETTLE_DELAY).await;
        let answer = requests
            .swap(&key, EntryVersion::Record { token: first.token }, new)
            .await?;
        compare(
            "swap of an expired record",
            &describe(requests, &answer),
            "Rejected { stored: nothing }",
        )?;
    }
    Ok(())
}

/// Sends many swaps of the same entry at the same time.
async fn race(requests: &TestRequests, key: StorageKey, stored: Entry) -> Result<(), String> {
    let [first, ..] = &requests.all;
    let expected = stored.version();
    requests.send(&key, first, Some(stored)).await?;
    let mut swaps = JoinSet::new();
    for _ in 0..RACING_SWAPS {
        let store = Arc::clone(&requests.store);
        let request = TestRequest::new("a request", "a body");
        let new = request.journal(JournalState::Open);
        swaps.spawn(async move {
            let swap = || async {
                journals_of(&*store)?
                    .swap(&key, expected, Some(new.clone()), lifetime(&new))
                    .await
            };
            (request.token, retry_if_busy(swap).await)
        });
    }
    let mut written = Vec::new();
    let mut seen = Vec::new();
    for (token, answer) in swaps.join_all().await {
        match answer? {
            Swap::Written { .. } => written.push(token),
            Swap::Rejected { stored } => seen.push(stored),
        }
    }
    seen.push(with_timeout(requests.store.get(&key)).await?);
    if let [winner] = *written
        && seen
            .iter()
            .all(|entry| entry.as_ref().map(Entry::token) == Some(winner))
    {
        return Ok(());
    }
    Err(format!(
        "{RACING_SWAPS} swaps at once: {} were written, but the store must write exactly one, and \
         must return it when it rejects the others",
        written.len()
    ))
}

fn describe(requests: &TestRequests, swap: &Swap) -> String {
    match swap {
        Swap::Written { .. } => "Written".to_owned(),
        Swap::Rejected { stored } => {
            format!(
                "Rejected {{ stored: {} }}",
                requests.describe(stored.as_ref())
            )
        }
    }
}
