//! Checks the replies of a store to `get`, `put` and `remove`, sent one after another.

use std::{collections::BTreeSet, sync::Arc};

use axum::http::{HeaderName, HeaderValue, StatusCode};
use bytes::Bytes;

use super::requests::{LONG, TestRequest, TestRequests, WRITTEN, compare, new_key, with_timeout};
use crate::{
    key::{Fingerprint, StorageKey},
    record::{Record, RecordedOutcome, RecordedResponse, Token},
    store::{Entry, JournalState},
    testing::LeasedStore,
};

/// Checks the reply and the effect of each command for a key that is free, claimed, or has a
/// record or a journal.
pub(super) async fn check_answers(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    let [first, ..] = &requests.all;
    let mut situations = vec![
        vec![],
        vec![Some(first.claim(LONG))],
        vec![Some(first.claim(LONG)), None],
        vec![Some(first.record())],
        vec![Some(first.claim(LONG)), Some(first.record())],
    ];
    if requests.has_journals() {
        situations.push(vec![Some(first.journal(JournalState::Empty))]);
        situations.push(vec![Some(first.journal(JournalState::InDoubt))]);
    }
    for situation in situations {
        for request in &requests.all {
            for command in requests.entries(request) {
                let before = situation.iter().map(|before| (first, before.clone()));
                let commands = before.chain([(request, command)]);
                let key = new_key();
                violations.extend(check_in_order(requests, key, commands).await.err());
                requests.clean_up(&key).await;
            }
        }
    }
}

/// Sends the same commands to the tested store and to a [`LeasedStore`], the reference
/// implementation. After each command, both must have given the same reply, and must have stored
/// the same entry.
async fn check_in_order(
    requests: &TestRequests,
    key: StorageKey,
    commands: impl Iterator<Item = (&TestRequest, Option<Entry>)>,
) -> Result<(), String> {
    let model = TestRequests {
        store: Arc::new(LeasedStore::new()),
        all: requests.all.clone(),
    };
    for (request, command) in commands {
        let name = match &command {
            None => format!("remove by {}", request.name),
            Some(entry) => format!("put of {}", requests.describe(Some(entry))),
        };
        let situation = format!(
            "{name} while {} is stored for this key",
            model.read(&key).await?
        );
        let wanted = model.send(&key, request, command.clone()).await?;
        let answer = requests.send(&key, request, command).await;
        let answer = answer.map_err(|error| format!("{situation}: {error:#}"))?;
        compare(&situation, &answer, &wanted)?;
        let wanted = model.read(&key).await?;
        compare(
            &format!("stored after a {situation}"),
            &requests.read(&key).await?,
            &wanted,
        )?;
    }
    Ok(())
}

type Change<T> = fn(&mut T);

/// Unusual records, which a store may change by mistake.
const RECORDS: [(&str, Change<Record>); 5] = [
    ("a time", |record| record.completed_at_secs = 1 << 40),
    ("an unknown outcome", |record| {
        record.outcome = RecordedOutcome::Unknown;
    }),
    ("a closed journal", |record| {
        record.journal = Some("{\"steps\": [\"naïve \\n\"]}\n".to_owned());
    }),
    ("a closed journal of 256 KiB", |record| {
        record.journal = Some("x".repeat(1 << 18));
    }),
    ("an unknown fingerprint scheme", |record| {
        record.fingerprint = Fingerprint::from_parts(255, [7; 32]);
    }),
];

/// Unusual responses in a record.
const RESPONSES: [(&str, Change<RecordedResponse>); 9] = [
    ("the status 599", |response| {
        response.status = StatusCode::from_u16(599).unwrap_or_default();
    }),
    ("unsorted headers", |response| {
        response.headers = headers(&[("vary", b"c"), ("age", b"a"), ("location", b"b")]);
    }),
    ("a repeated header", |response| {
        response.headers = headers(&[("link", b"</2>"), ("vary", b""), ("link", b"</1>")]);
    }),
    ("header values that are not ASCII", |response| {
        response.headers = headers(&[("etag", b"\"\x80\xff\t\""), ("server", "naïve".as_bytes())]);
    }),
    ("a sensitive header", |response| {
        response.headers = headers(&[("x-secret", b"s")]);
        for (_, value) in &mut response.headers {
            value.set_sensitive(true);
        }
    }),
    ("an empty body", |response| {
        response.body = Some(Bytes::new());
    }),
    ("a body with all bytes", |response| {
        response.body = Some((0..=255).collect());
    }),
    ("a body of 1 MiB", |response| {
        response.body = Some(vec![b'x'; 1 << 20].into());
    }),
    ("no body", |response| response.body = None),
];

fn headers(headers: &[(&'static str, &[u8])]) -> Box<[(HeaderName, HeaderValue)]> {
    let headers = headers.iter().filter_map(|(name, value)| {
        let value = HeaderValue::from_bytes(value).ok()?;
        Some((HeaderName::from_static(name), value))
    });
    headers.collect()
}

/// Checks that the store returns a record without changes, and only under its own key.
pub(super) async fn check_records(requests: &TestRequests, violations: &mut BTreeSet<String>) {
    for (name, change) in RECORDS {
        violations.extend(check_record(requests, name, change).await.err());
    }
    for (name, change) in RESPONSES {
        let change = |record: &mut Record| {
            if let RecordedOutcome::Response(response) = &mut record.outcome {
                change(response);
            }
        };
        violations.extend(check_record(requests, name, change).await.err());
    }
    violations.extend(check_keys(requests).await.err());
}

async fn check_record(
    requests: &TestRequests,
    name: &str,
    change: impl Fn(&mut Record),
) -> Result<(), String> {
    let fingerprint = Fingerprint::from_parts(1, [7; 32]);
    let mut record = Record::new(fingerprint, StatusCode::CREATED, [], Some("a body".into()));
    change(&mut record);
    let entry = Entry::Record {
        token: Token::unique(),
        record: Arc::new(record),
    };
    let key = new_key();
    requests.put(&key, &entry, LONG).await?;
    let stored = with_timeout(requests.store.get(&key)).await?;
    // The bytes have every field. `==` ignores whether a header is sensitive.
    if stored.as_ref().map(Entry::to_bytes) == Some(entry.to_bytes()) {
        return Ok(());
    }
    Err(format!(
        "a record with {name} came back with changes: store the bytes of `Entry::to_bytes`"
    ))
}

/// Checks that the store does not mix up keys that differ in one bit.
async fn check_keys(requests: &TestRequests) -> Result<(), String> {
    let [first, retry, _] = &requests.all;
    let key = new_key();
    requests.send(&key, first, Some(first.record())).await?;
    for byte in 0..32 {
        let mut other = *key.as_bytes();
        if let Some(byte) = other.get_mut(byte) {
            *byte ^= 1;
        }
        let other = StorageKey::from_bytes(other);
        let answer = requests.send(&other, retry, Some(retry.record())).await?;
        let situation = format!("two requests use keys that differ only in byte {byte}");
        compare(&situation, &answer, WRITTEN)?;
    }
    let stored = requests.read(&key).await?;
    compare(
        "a record is read after puts under other keys",
        &stored,
        "the first request's record",
    )
}
