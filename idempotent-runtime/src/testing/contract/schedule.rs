//! Checks the list of due journals. Each check has workflow names of its own.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;

use super::{
    journals::read,
    requests::{
        LONG, SETTLE_DELAY, TestRequest, TestRequests, compare, new_key, schedule, with_timeout,
    },
};
use crate::{
    clock,
    store::{
        AgeRange, Entry, JournalEntry, JournalState, ListPosition, Schedule, StorageKey, Token,
    },
};

const DUE_JOURNALS: u32 = 30;
/// The due journals wait for up to this many `SETTLE_DELAY`s. So the order of their due times is
/// not the order of their writes.
const DELAYS: u32 = 5;
const PAGE_SIZES: [usize; 3] = [4, 15, 100];

/// A journal of this check, and how an error message names it.
struct Scheduled {
    what: &'static str,
    key: StorageKey,
    schedule: Option<Schedule>,
}

pub(super) async fn check(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    if !requests.has_journals() {
        return;
    }
    let workflow = new_name();
    let due: Vec<_> = (0..DUE_JOURNALS).map(|n| due(&workflow, n)).collect();
    let others = others(&workflow);
    violations.extend(check_pages(requests, &workflow, &due, &others).await.err());
    for journal in due.iter().chain(&others) {
        requests.clean_up(&journal.key).await;
    }

    let key = new_key();
    violations.extend(check_changes(requests, key).await.err());
    requests.clean_up(&key).await;
}

fn new_name() -> String {
    format!("contract_{}", const_hex::encode(Token::unique().as_bytes()))
}

fn journal(request: &TestRequest, schedule: Option<Schedule>) -> Entry {
    Entry::Journal(Box::new(JournalEntry {
        schedule,
        ..request.journal_entry(JournalState::Open)
    }))
}

fn due(workflow: &str, number: u32) -> Scheduled {
    let mut key = *new_key().as_bytes();
    // A store may spread its index over shards. Then one shard gets far more than its share.
    if number.is_multiple_of(2) {
        key[0] = 0;
    }
    Scheduled {
        what: "a due journal",
        key: StorageKey::from_bytes(key),
        schedule: Some(schedule(workflow, Some(SETTLE_DELAY * (number % DELAYS)))),
    }
}

/// Journals that are not in the list of `workflow`.
fn others(workflow: &str) -> [Scheduled; 7] {
    let due_as = |name: &str| Some(schedule(name, Some(Duration::ZERO)));
    [
        ("a journal without a workflow", None),
        ("a parked journal", Some(schedule(workflow, None))),
        (
            "a journal that is not due yet",
            Some(schedule(workflow, Some(LONG))),
        ),
        ("a journal of another workflow", due_as(&new_name())),
        (
            "a journal whose workflow has a longer name",
            due_as(&format!("{workflow}.2")),
        ),
        (
            "a journal whose workflow has the name in upper case",
            due_as(&workflow.to_uppercase()),
        ),
        (
            "a journal whose workflow has a `-` for the `_`",
            due_as(&workflow.replace('_', "-")),
        ),
    ]
    .map(|(what, schedule)| Scheduled {
        what,
        key: new_key(),
        schedule,
    })
}

async fn check_pages(
    requests: &TestRequests,
    workflow: &str,
    due: &[Scheduled],
    others: &[Scheduled],
) -> Result<(), String> {
    let [first, ..] = &requests.all;
    for Scheduled { key, schedule, .. } in due.iter().chain(others) {
        requests
            .send(key, first, Some(journal(first, schedule.clone())))
            .await?;
    }
    sleep(SETTLE_DELAY * DELAYS).await;
    for page_size in PAGE_SIZES {
        let listed = list(requests, workflow, page_size).await?;
        let position_of = |journal: &Scheduled| listed.iter().find(|at| at.key == journal.key);
        if let Some(other) = others.iter().find(|other| position_of(other).is_some()) {
            return Err(format!("{} is listed as due", other.what));
        }
        compare(
            &format!("due journals, with pages of {page_size}"),
            &listed.len().to_string(),
            &DUE_JOURNALS.to_string(),
        )?;
        for journal in due {
            let position = position_of(journal).ok_or("a due journal is not listed")?;
            check_time(requests, position, journal.what).await?;
        }
    }
    Ok(())
}

/// Reads pages until the list ends.
async fn list(
    requests: &TestRequests,
    workflow: &str,
    page_size: usize,
) -> Result<Vec<ListPosition>, String> {
    let mut after = ListPosition::START;
    let mut listed = Vec::new();
    loop {
        let page = with_timeout(requests.journals()?.list_due(
            workflow,
            AgeRange::ALL,
            after,
            page_size,
        ))
        .await?;
        let length = page.len();
        if length > page_size {
            return Err(format!(
                "a page has {length} due journals, but its limit is {page_size}"
            ));
        }
        for position in page {
            if position <= after {
                let rule = "a page must begin after the given position, and be sorted by due time \
                    and then by key";
                return Err(format!("the due journals are out of order: {rule}"));
            }
            after = position;
            listed.push(position);
        }
        if length < page_size {
            return Ok(listed);
        }
    }
}

async fn check_time(
    requests: &TestRequests,
    position: &ListPosition,
    what: &str,
) -> Result<(), String> {
    let stored = read(requests, &position.key).await?;
    let due_in = stored.schedule.and_then(|schedule| schedule.due_in);
    if due_in.map(|due_in| stored.written_at + clock::to_millis(due_in)) == Some(position.time) {
        return Ok(());
    }
    Err(format!(
        "{what} is listed with a wrong time: the due time is `written_at` plus `due_in`"
    ))
}

/// Changes one entry many times. The lists of two workflows must follow each change.
async fn check_changes(requests: &TestRequests, key: StorageKey) -> Result<(), String> {
    let [first, retry, _] = &requests.all;
    let [one, two] = [new_name(), new_name()];
    let with = |request, name, due_in| Some(journal(request, Some(schedule(name, due_in))));
    let now = Some(Duration::ZERO);
    let mut stored = ("a claim", first.claim(LONG));
    requests.send(&key, first, Some(stored.1.clone())).await?;
    for (what, new, listed_as) in [
        ("a due journal", with(first, &one, now), Some(&one)),
        // The renewal of a lease keeps the version.
        ("the same journal", with(first, &one, now), Some(&one)),
        (
            "a journal that is not due yet",
            with(first, &one, Some(LONG)),
            None,
        ),
        ("a due journal", with(retry, &one, now), Some(&one)),
        ("a parked journal", with(first, &one, None), None),
        ("a due journal", with(retry, &one, now), Some(&one)),
        (
            "a journal of another workflow",
            with(first, &two, now),
            Some(&two),
        ),
        (
            "a journal without a workflow",
            Some(journal(retry, None)),
            None,
        ),
        ("a due journal", with(first, &one, now), Some(&one)),
        ("a record", Some(first.record()), None),
        ("a due journal", with(first, &one, now), Some(&one)),
        ("nothing", None, None),
    ] {
        let situation = format!("after a swap of {} for {what}", stored.0);
        requests.swap(&key, stored.1.version(), new.clone()).await?;
        sleep(SETTLE_DELAY).await;
        for workflow in [&one, &two] {
            let listed = list(requests, workflow, 100).await?;
            compare(
                &format!("due journals {situation}"),
                &listed.len().to_string(),
                &usize::from(listed_as == Some(workflow)).to_string(),
            )?;
            for position in &listed {
                check_time(requests, position, &format!("the journal {situation}")).await?;
            }
        }
        stored = new.map_or(stored, |new| (what, new));
    }
    Ok(())
}
