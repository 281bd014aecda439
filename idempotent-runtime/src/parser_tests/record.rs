//! Entries as bytes.

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderName, HeaderValue, StatusCode};
use bytes::Bytes;
use humantime::format_rfc3339_seconds;
use proptest::{
    collection::vec,
    option,
    prelude::*,
    sample::{Index, select},
    string::bytes_regex,
};

use super::{damaged, fingerprint, token};
use crate::store::{
    Claim, Entry, JournalEntry, JournalState, Record, Schedule, UnixMillis,
    unstable::entry_from_bytes,
};

const LEASE: Duration = Duration::from_secs(30);
const NOW: UnixMillis = 456;

prop_compose! {
    /// A value may be UTF-8 or not.
    fn header()(
        name in "[a-z0-9!#$%&'*+.^_`|~-]{1,9}",
        value in bytes_regex(r"[\t -~é😀]{0,9}|(?-u:[\t -~\x80-\xff]{0,9})").unwrap(),
        is_sensitive: bool,
    ) -> (HeaderName, HeaderValue) {
        let mut value = HeaderValue::from_bytes(&value).unwrap();
        value.set_sensitive(is_sensitive);
        (HeaderName::from_lowercase(name.as_bytes()).unwrap(), value)
    }
}

prop_compose! {
    fn record()(
        fingerprint in fingerprint(),
        status in option::weighted(0.9, 100..1000_u16),
        headers in vec(header(), 0..4),
        body: Option<Vec<u8>>,
        completed_at_secs in prop_oneof![Just(0), any::<u64>(), 0..1_u64 << 40],
        journal in option::of("(?s).{0,9}"),
    ) -> Record {
        let record = match status.map(|status| StatusCode::from_u16(status).unwrap()) {
            Some(status) => Record::new(fingerprint, status, headers, body.map(Bytes::from)),
            None => Record::unknown(fingerprint),
        };
        Record { completed_at_secs, journal, ..record }
    }
}

prop_compose! {
    fn journal()(
        version in token(),
        fingerprint in fingerprint(),
        state in select(&[JournalState::Empty, JournalState::Open, JournalState::Waiting, JournalState::InDoubt, JournalState::Crashing][..]),
        caller: Option<[u8; 16]>,
        schedule in option::of(("none|[!-~]{1,9}", any::<Option<u64>>())),
        content: Vec<u8>,
        opened_at in option::of(0..UnixMillis::MAX),
        stuck_since in option::of(0..UnixMillis::MAX),
        written_at in 0..UnixMillis::MAX,
    ) -> Entry {
        Entry::Journal(Box::new(JournalEntry {
            version,
            fingerprint,
            state,
            caller,
            schedule: schedule.map(|(workflow, millis)| Schedule {
                workflow,
                due_in: millis.map(Duration::from_millis),
            }),
            content: content.into(),
            opened_at,
            stuck_since,
            written_at,
            read_at: NOW,
        }))
    }
}

fn entry() -> impl Strategy<Value = Entry> {
    prop_oneof![claim_or_record(), journal()]
}

fn claim_or_record() -> impl Strategy<Value = Entry> {
    let claim = (token(), fingerprint()).prop_map(|(token, fingerprint)| Claim {
        token,
        fingerprint,
        lease: LEASE,
    });
    let record = (token(), record().prop_map(Arc::new));
    prop_oneof![
        1 => claim.prop_map(Entry::Claim),
        9 => record.prop_map(|(token, record)| Entry::Record { token, record }),
    ]
}

fn write(entry: &Entry) -> Vec<u8> {
    entry.to_bytes().into()
}

fn read(value: &[u8]) -> Option<Entry> {
    entry_from_bytes(value.to_vec(), LEASE, NOW).ok()
}

/// `==` does not compare these flags.
fn sensitive_headers(entry: &Entry) -> Vec<bool> {
    let Entry::Record { record, .. } = entry else {
        return Vec::new();
    };
    let headers = record.headers().iter();
    headers.map(|(_, value)| value.is_sensitive()).collect()
}

proptest! {
    #[test]
    fn an_entry_is_read_as_it_was_written(entry in entry()) {
        let read = read(&write(&entry));
        prop_assert_eq!(read.as_ref(), Some(&entry));
        prop_assert_eq!(sensitive_headers(&read.unwrap()), sensitive_headers(&entry));
    }

    #[test]
    fn a_truncated_claim_or_record_is_unreadable(entry in claim_or_record(), end: Index) {
        let value = write(&entry);
        prop_assert_eq!(read(&value[..end.index(value.len())]), None);
    }

    #[test]
    fn any_value_is_unreadable_or_a_valid_entry(
        value in damaged(entry().prop_map(|entry| write(&entry))),
    ) {
        if let Some(entry) = read(&value) {
            prop_assert_eq!(read(&write(&entry)), Some(entry));
        }
    }

    #[test]
    fn the_time_of_any_record_can_be_shown(record in record()) {
        prop_assert!(format_rfc3339_seconds(record.time()).to_string().ends_with('Z'));
    }
}
