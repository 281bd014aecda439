//! Checks many commands at the same time, and commands that are dropped before they end.

use std::{collections::BTreeSet, future::poll_fn, pin::pin, task::Poll, time::Duration};

use tokio::{
    task::{self, JoinSet},
    time::{Instant, sleep},
};

use super::requests::{
    COMMAND_TIMEOUT, LONG, SETTLE_DELAY, TestRequest, TestRequests, WRITTEN, compare, new_key,
};
use crate::store::{Entry, Put};

const ROUNDS: usize = 10;
const RACING_REQUESTS: usize = 50;
/// The future of a command is dropped after 0 to 5 polls, so that each check interrupts the command
/// at another point.
const MAX_POLLS: usize = 5;

/// The state of a key before a race.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InitialState {
    Free,
    ExpiredRecord,
}

pub(super) async fn check_races(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    let new_claim = |request: &TestRequest| request.claim(LONG);
    for round in 0..ROUNDS {
        // In every second round the key has an expired record, which the store must ignore.
        let initial = if round % 2 == 0 {
            InitialState::ExpiredRecord
        } else {
            InitialState::Free
        };
        let claims = race(requests, "claims", new_claim, initial).await;
        let records = race(requests, "records", TestRequest::record, initial).await;
        violations.extend(claims.err().into_iter().chain(records.err()));
    }
}

/// Puts many entries under one key at the same time. The store must write exactly one of them, and
/// must return this entry when it rejects the others.
async fn race(
    requests: &TestRequests,
    name: &str,
    new_entry: fn(&TestRequest) -> Entry,
    initial: InitialState,
) -> Result<(), String> {
    let key = new_key();
    if initial == InitialState::ExpiredRecord {
        let [first, ..] = &requests.all;
        requests.put(&key, &first.record(), Duration::ZERO).await?;
        sleep(SETTLE_DELAY).await;
    }
    let mut puts = JoinSet::new();
    for _ in 0..RACING_REQUESTS {
        let requests = requests.clone();
        let entry = new_entry(&TestRequest::new("a request", "a body"));
        puts.spawn(async move { (entry.token(), requests.put(&key, &entry, LONG).await) });
    }
    let mut written = Vec::new();
    let mut stored = Vec::new();
    for (token, answer) in puts.join_all().await {
        match answer? {
            Put::Rejected { stored: entry } => stored.push(entry.token()),
            _ => written.push(token),
        }
    }
    if written.len() == 1 && stored.iter().all(|token| written.contains(token)) {
        return Ok(());
    }
    Err(format!(
        "put of {RACING_REQUESTS} {name} at once: {} were written, but the store must write \
         exactly one, and must return it when it rejects the others",
        written.len()
    ))
}

pub(super) async fn check_cancellation(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    let [first, ..] = &requests.all;
    for polls in 0..=MAX_POLLS {
        for (name, command) in [
            ("put of a claim", Some(first.claim(LONG))),
            ("put of a record", Some(first.record())),
            ("remove", None),
        ] {
            if let Err(violation) = check_dropped(requests, command, polls).await {
                violations.insert(format!("a {name} is cancelled, and then {violation}"));
                // The dropped command may have left a lock in the store. Then each further check
                // would wait for this lock.
                return;
            }
        }
    }
}

/// Drops a command before it ends. The command may take effect or not, but it must not disturb
/// later commands.
async fn check_dropped(
    requests: &TestRequests,
    command: Option<Entry>,
    polls: usize,
) -> Result<(), String> {
    let [first, retry, _] = &requests.all;
    let send_and_drop = async || {
        let key = new_key();
        if !matches!(command, Some(Entry::Claim(_))) {
            requests.send(&key, first, Some(first.claim(LONG))).await?;
        }
        let mut sent = pin!(requests.send(&key, first, command.clone()));
        for _ in 0..polls {
            if poll_fn(|context| Poll::Ready(sent.as_mut().poll(context).is_ready())).await {
                break;
            }
            task::yield_now().await;
        }
        Ok::<_, String>(key)
    };

    // A request sends a command, does not wait for the reply, and then succeeds. The store must
    // keep its record.
    let key = send_and_drop().await?;
    requests.send(&key, first, Some(first.record())).await?;
    sleep(SETTLE_DELAY).await;
    let stored = requests.read(&key).await?;
    compare(
        "a record is put and read",
        &stored,
        "the first request's record",
    )?;
    if matches!(command, Some(Entry::Record { .. })) {
        return Ok(());
    }

    // A request sends a command, does not wait for the reply, and then fails and removes its
    // claim. After that its retry must be able to claim the key.
    let key = send_and_drop().await?;
    let start = Instant::now();
    loop {
        requests.send(&key, first, None).await?;
        let answer = requests.send(&key, retry, Some(retry.claim(LONG))).await?;
        if answer == WRITTEN || start.elapsed() > COMMAND_TIMEOUT {
            return compare(
                "a claim is removed. Then a retry puts its claim",
                &answer,
                WRITTEN,
            );
        }
        sleep(SETTLE_DELAY).await;
    }
}
