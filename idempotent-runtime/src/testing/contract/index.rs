//! Checks the lists and the counts of open journals. The store may also hold other journals.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;

use super::requests::{
    LONG, TestRequest, TestRequests, compare, is_unchanged, new_key, schedule, with_timeout,
};
use crate::store::{
    Entry, JournalEntry, JournalList, JournalState, JournalStats, ListPosition, StorageKey, Swap,
    UnixMillis,
};

/// A time in 2001, so these journals come before those of a service. Later times have one more
/// digit, which reveals a store that sorts them as strings.
const FIRST_OPENED: UnixMillis = 999_999_999_995;
/// Several journals share each of these times, so their keys decide their order.
const OPENING_TIMES: UnixMillis = 11;
const JOURNALS: UnixMillis = 60;
const PAGE_SIZES: [usize; 3] = [7, 25, 100];
/// Other users of the store can change the total counts during a check, so the check is repeated.
const COUNT_ATTEMPTS: usize = 20;
const COUNT_BACKOFF: Duration = Duration::from_millis(100);
/// A time in 2004, and one in 2109.
const STUCK_SINCE: [UnixMillis; 2] = [1 << 40, 1 << 42];
/// Ages grow during a check. A wrong age differs by years.
const MAX_AGE_ERROR: Duration = Duration::from_hours(24);

type Listed = (StorageKey, JournalEntry);

pub(super) async fn check(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    if !requests.has_journals() {
        return;
    }
    let journals: Vec<_> = (0..JOURNALS).map(new_journal).collect();
    violations.extend(check_pages(requests, journals.clone()).await.err());
    for (key, _) in &journals {
        requests.clean_up(key).await;
    }

    let mut result = Ok(());
    for _ in 0..COUNT_ATTEMPTS {
        let key = new_key();
        result = check_changes(requests, key).await;
        requests.clean_up(&key).await;
        if result.is_ok() {
            break;
        }
        sleep(COUNT_BACKOFF).await;
    }
    violations.extend(result.err());
}

fn new_journal(number: UnixMillis) -> Listed {
    let mut key = *new_key().as_bytes();
    // A store may spread its index over shards. Then one shard gets far more than its share.
    if number % 2 == 0 {
        key[0] = 0;
    }
    let state = match number % 5 {
        0 | 1 => JournalState::InDoubt,
        2 => JournalState::Crashing,
        3 => JournalState::Waiting,
        _ => JournalState::Open,
    };
    let mut journal = TestRequest::new("a request", "a body").journal_entry(state);
    journal.schedule = match number % 3 {
        0 => None,
        1 => Some(schedule("contract", None)),
        _ => Some(schedule("contract", Some(LONG))),
    };
    journal.opened_at = Some(FIRST_OPENED + number % OPENING_TIMES);
    (StorageKey::from_bytes(key), journal)
}

async fn check_pages(requests: &TestRequests, mut journals: Vec<Listed>) -> Result<(), String> {
    for (key, journal) in &journals {
        let entry = Entry::Journal(Box::new(journal.clone()));
        requests.put(key, &entry, Duration::MAX).await?;
    }
    journals.sort_by_key(|(key, journal)| journal.position(*key));
    for list in JournalList::ALL {
        check_list(requests, list, &journals).await?;
    }
    Ok(())
}

async fn check_list(
    requests: &TestRequests,
    list: JournalList,
    journals: &[Listed],
) -> Result<(), String> {
    let mut journals = journals.to_vec();
    journals.retain(|(_, journal)| list.contains(journal));
    for page_size in PAGE_SIZES {
        let mut listed = read_list(requests, list, page_size).await?;
        listed.retain(|(key, _)| journals.iter().any(|(own, _)| own == key));
        compare(
            &format!("journals in the list `{list:?}`, with pages of {page_size}"),
            &listed.len().to_string(),
            &journals.len().to_string(),
        )?;
        let mut pairs = journals.iter().zip(&listed);
        if !pairs.all(|((_, written), (_, listed))| is_unchanged(written, listed)) {
            return Err("a journal was listed with changes".to_owned());
        }
    }
    Ok(())
}

/// Reads pages until the list ends or has passed the journals of this check.
async fn read_list(
    requests: &TestRequests,
    list: JournalList,
    page_size: usize,
) -> Result<Vec<Listed>, String> {
    let mut after = ListPosition::START;
    let mut listed = Vec::new();
    loop {
        let page = with_timeout(requests.journals()?.list(list, after, page_size)).await?;
        let length = page.len();
        if length > page_size {
            return Err(format!(
                "a page has {length} journals, but its limit is {page_size}"
            ));
        }
        for (key, journal) in page {
            let position = journal.position(key).ok_or("an empty journal is listed")?;
            if !list.contains(&journal) {
                return Err(format!("the list `{list:?}` has a journal of another list"));
            }
            if position <= after {
                let rule = "a page must begin after the given position, and be sorted by time and \
                    then by key";
                return Err(format!("the list is out of order: {rule}"));
            }
            after = position;
            listed.push((key, journal));
        }
        if length < page_size || after.time >= FIRST_OPENED + OPENING_TIMES {
            return Ok(listed);
        }
    }
}

/// Changes one entry many times. The lists and the counts must follow each change.
async fn check_changes(requests: &TestRequests, key: StorageKey) -> Result<(), String> {
    let [first, _, other] = &requests.all;
    let journal = |request: &TestRequest, state, later| {
        let mut journal = request.journal_entry(state);
        journal.opened_at = Some(FIRST_OPENED + later);
        Some(Entry::Journal(Box::new(journal)))
    };
    let with_workflow = |state, due_in| {
        Some(Entry::Journal(Box::new(JournalEntry {
            opened_at: Some(FIRST_OPENED),
            schedule: Some(schedule("contract", due_in)),
            ..first.journal_entry(state)
        })))
    };
    let waiting = |stuck_since| {
        Some(Entry::Journal(Box::new(JournalEntry {
            opened_at: Some(FIRST_OPENED),
            stuck_since: Some(stuck_since),
            ..first.journal_entry(JournalState::Waiting)
        })))
    };
    let journals = requests.journals()?;
    let before = with_timeout(journals.stats()).await?;
    let mut stored = first.claim(LONG);
    requests.send(&key, first, Some(stored.clone())).await?;
    for new in [
        journal(first, JournalState::InDoubt, 0),
        journal(first, JournalState::Open, 0),
        journal(other, JournalState::InDoubt, 1),
        journal(first, JournalState::Empty, 1),
        journal(first, JournalState::Open, 2),
        with_workflow(JournalState::InDoubt, None),
        with_workflow(JournalState::Open, Some(LONG)),
        with_workflow(JournalState::Crashing, Some(LONG)),
        waiting(STUCK_SINCE[0]),
        waiting(STUCK_SINCE[1]),
        with_workflow(JournalState::Open, None),
        Some(first.record()),
        with_workflow(JournalState::InDoubt, None),
        None,
    ] {
        let situation = format!(
            "after a swap of {} for {}",
            requests.describe(Some(&stored)),
            requests.describe(new.as_ref())
        );
        let swap = requests.swap(&key, stored.version(), new.clone()).await?;
        let open = match &new {
            Some(Entry::Journal(journal)) if journal.state.is_open() => Some(journal),
            _ => None,
        };
        let mut wanted = before;
        if let (Some(journal), Swap::Written { at }) = (open, swap) {
            let mut written = journal.clone();
            written.stamp(at);
            written.add_to(&mut wanted, at);
        }
        // The counts come first, because a store may repair its index while it lists.
        compare_stats(&situation, with_timeout(journals.stats()).await?, wanted)?;
        let count = with_timeout(journals.count_open(first.caller())).await?;
        let is_own = open.is_some_and(|journal| journal.caller == Some(first.caller()));
        compare(
            &format!("count of journals of the first caller {situation}"),
            &count.to_string(),
            &usize::from(is_own).to_string(),
        )?;
        for list in JournalList::ALL {
            let mut listed = read_list(requests, list, 100).await?;
            listed.retain(|(listed, _)| *listed == key);
            let is_member = open.is_some_and(|journal| list.contains(journal));
            compare(
                &format!("journals in the list `{list:?}` {situation}"),
                &listed.len().to_string(),
                &usize::from(is_member).to_string(),
            )?;
        }
        stored = new.unwrap_or(stored);
    }
    Ok(())
}

fn compare_stats(situation: &str, found: JournalStats, wanted: JournalStats) -> Result<(), String> {
    for (name, found, wanted) in [
        ("open journals", found.open, wanted.open),
        ("waiting journals", found.waiting, wanted.waiting),
        ("journals in doubt", found.in_doubt, wanted.in_doubt),
        ("parked journals", found.parked, wanted.parked),
        ("crashing journals", found.crashing, wanted.crashing),
        ("paused journals", found.paused, wanted.paused),
        // No journal of this check is due for a minute, so this finds only a count that is too high.
        ("overdue journals", found.overdue, wanted.overdue),
    ] {
        let what = format!("count of {name} {situation}");
        compare(&what, &found.to_string(), &wanted.to_string())?;
    }
    for (name, found, wanted) in [
        ("oldest_age", found.oldest_age, wanted.oldest_age),
        ("stuck_age", found.stuck_age, wanted.stuck_age),
    ] {
        if found.abs_diff(wanted) > MAX_AGE_ERROR {
            return Err(format!("`{name}` {situation} is {found:?}, not {wanted:?}"));
        }
    }
    Ok(())
}
