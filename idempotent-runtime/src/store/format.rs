//! Writes claims and records as bytes and reads them, for Redis, caches and databases.
//! `redis-cli GET` shows such an entry as text:
//!
//! ```text
//! IDP1P <token> <scheme>:<digest>                                   a claim
//!
//! IDP1C <token> <scheme>:<digest>                                   a record
//! {"status":201,"headers":[["location","/orders/7"]],"body":12}
//! <the body, 12 bytes>
//! ```
//!
//! The `1` in `IDP1` is the version of the format. `P` (pending) is a claim, `C` (completed) a
//! record. The first line always has 107 bytes. All numbers in it are hexadecimal. `<scheme>` and
//! `<digest>` are the fingerprint: the scheme says how the digest was computed.

use std::{borrow::Cow, fmt, io::Write, sync::Arc, time::Duration};

use axum::http::{HeaderName, HeaderValue, StatusCode};
use bytes::Bytes;
use const_hex::{decode_to_array, display};
use serde::{Deserialize, Serialize};

use super::{
    Claim, Entry, Fingerprint, Record, RecordedOutcome, RecordedResponse, StoreError, Token,
};

pub(crate) const CLAIM: &str = "IDP1P";
pub(crate) const RECORD: &str = "IDP1C";
pub(crate) const FIRST_LINE: usize = 107;

/// The second line of a record, as JSON. Unknown fields are ignored, so that a later version can
/// add fields.
#[derive(Serialize, Deserialize)]
struct Response<'a> {
    /// `null` if the outcome is unknown.
    #[serde(deserialize_with = "Option::deserialize")]
    status: Option<u16>,
    #[serde(borrow)]
    headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// The positions of the headers whose value is not UTF-8. JSON cannot contain such a value, so
    /// each byte is written as the Unicode character with the same number.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    latin1: Vec<usize>,
    /// The positions of the headers that are marked as [sensitive](HeaderValue::is_sensitive).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sensitive: Vec<usize>,
    /// The length of the body, or `null` if the body was not recorded. So a record that was cut off
    /// is never replayed. The attribute makes this field required. Otherwise serde would accept a
    /// damaged record without it.
    #[serde(deserialize_with = "Option::deserialize")]
    body: Option<usize>,
    /// When the request has ended, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "is_default")]
    seconds: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    journal: Option<Cow<'a, str>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes a claim or a record as bytes.
pub(crate) fn write(entry: &Entry) -> Result<Bytes, StoreError> {
    match entry {
        Entry::Claim(claim) => Ok(first_line(CLAIM, claim.token, claim.fingerprint).into()),
        Entry::Record { token, record } => write_record(*token, record),
        Entry::Journal(_) => Err(StoreError::unsupported("this store has no journals")),
    }
}

pub(crate) fn write_record(token: Token, record: &Record) -> Result<Bytes, StoreError> {
    let mut response = Response {
        status: record.response().map(|response| response.status.as_u16()),
        headers: Vec::with_capacity(record.headers().len()),
        latin1: Vec::new(),
        sensitive: Vec::new(),
        body: record.body().map(Bytes::len),
        seconds: record.completed_at_secs,
        journal: record.journal.as_deref().map(Cow::Borrowed),
    };
    for (position, (name, value)) in record.headers().iter().enumerate() {
        if value.is_sensitive() {
            response.sensitive.push(position);
        }
        let text = str::from_utf8(value.as_bytes()).map_or_else(
            |_| {
                response.latin1.push(position);
                value.as_bytes().iter().copied().map(char::from).collect()
            },
            Cow::Borrowed,
        );
        response.headers.push((name.as_str().into(), text));
    }
    let mut bytes = first_line(RECORD, token, record.fingerprint);
    // Most headers need less than 256 bytes, so the bytes are rarely copied.
    bytes.reserve(256 + response.body.unwrap_or_default());
    serde_json::to_writer(&mut bytes, &response).map_err(|error| {
        StoreError::unavailable("the response cannot be serialized as JSON").with_source(error)
    })?;
    bytes.push(b'\n');
    bytes.extend_from_slice(record.body().map_or(&[], |body| body));
    Ok(bytes.into())
}

fn first_line(kind: &str, token: Token, fingerprint: Fingerprint) -> Vec<u8> {
    let scheme = [fingerprint.scheme()];
    let [token, scheme, digest] =
        [&token.as_bytes()[..], &scheme, fingerprint.digest()].map(display);
    let mut line = Vec::with_capacity(FIRST_LINE);
    drop(writeln!(line, "{kind} {token} {scheme}:{digest}"));
    line
}

/// Reads an entry from bytes. Error messages say that the value is stored at `location`.
///
/// The bytes of a claim do not say how much of its lease is left. So the store passes `lease_left`.
///
/// # Errors
///
/// This version of the library cannot read the value. Do not treat the key as free, because the
/// value may be a record.
pub(crate) fn read(
    location: impl fmt::Display,
    value: &Bytes,
    lease_left: Duration,
) -> Result<Entry, StoreError> {
    parse(value, lease_left).ok_or_else(|| unreadable(location, value))
}

fn parse(value: &Bytes, lease_left: Duration) -> Option<Entry> {
    let (line, rest) = value.split_at_checked(FIRST_LINE)?;
    let mut parts = line
        .strip_suffix(b"\n")?
        .split(|byte| matches!(byte, b' ' | b':'));
    let kind = str::from_utf8(parts.next()?).ok()?;
    let token = Token::from_bytes(decode_to_array(parts.next()?).ok()?);
    let [scheme] = decode_to_array(parts.next()?).ok()?;
    let fingerprint = Fingerprint::from_parts(scheme, decode_to_array(parts.next()?).ok()?);
    if kind == CLAIM && rest.is_empty() {
        return Some(Entry::Claim(Claim {
            token,
            fingerprint,
            lease: lease_left,
        }));
    }
    if kind != RECORD {
        return None;
    }
    let (response, body) = rest.split_at_checked(memchr::memchr(b'\n', rest)?)?;
    let response: Response<'_> = serde_json::from_slice(response).ok()?;
    let body = value.slice_ref(body.strip_prefix(b"\n")?);
    if body.len() != response.body.unwrap_or_default() {
        return None;
    }
    let mut headers = Vec::with_capacity(response.headers.len());
    for (position, (name, text)) in response.headers.into_iter().enumerate() {
        let bytes = if response.latin1.contains(&position) {
            let bytes = text.chars().map(|char| u8::try_from(char).ok());
            bytes.collect::<Option<Vec<_>>>()?
        } else {
            text.into_owned().into_bytes()
        };
        let mut header = HeaderValue::from_maybe_shared(Bytes::from(bytes)).ok()?;
        header.set_sensitive(response.sensitive.contains(&position));
        // `from_bytes` would reject a quote, which a name from HTTP/2 can contain.
        headers.push((HeaderName::from_lowercase(name.as_bytes()).ok()?, header));
    }
    let outcome = match response.status {
        Some(status) => RecordedOutcome::Response(RecordedResponse {
            status: StatusCode::from_u16(status).ok()?,
            headers: headers.into(),
            body: response.body.map(|_| body),
        }),
        None => RecordedOutcome::Unknown,
    };
    let record = Record {
        fingerprint,
        outcome,
        completed_at_secs: response.seconds,
        journal: response.journal.map(Cow::into_owned),
    };
    Some(Entry::Record {
        token,
        record: Arc::new(record),
    })
}

/// The error for a value that this version cannot read.
pub(crate) fn unreadable(location: impl fmt::Display, value: &[u8]) -> StoreError {
    let reason = match value.strip_prefix(b"IDP") {
        None => "another program has written this value: give each service its own namespace",
        Some([b'1', ..]) => "this value is damaged: delete it if its request can safely run again",
        Some(_) => "another version of this library wrote this value: upgrade all replicas",
    };
    StoreError::unreadable(format!(
        "the value at {location} cannot be read, because {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::StoreErrorKind;

    const TOKEN: Token = Token::from_bytes([0xab; 16]);
    const HOUR: Duration = Duration::from_hours(1);

    /// Stored values, and the entries that they contain.
    fn samples() -> [(String, Entry); 4] {
        let first_line = |kind| format!("IDP1{kind} {0} fe:{0}{0}\n", "ab".repeat(16));
        let fingerprint = Fingerprint::from_parts(0xfe, [0xab; 32]);
        let claim = Entry::Claim(Claim {
            token: TOKEN,
            fingerprint,
            lease: HOUR,
        });
        let record = |status, headers: &[(&'static str, &[u8])], body: Option<&'static [u8]>| {
            let header = |&(name, value): &(_, &[u8])| {
                let mut header = HeaderValue::from_bytes(value).unwrap();
                header.set_sensitive(name == "authorization");
                (HeaderName::from_static(name), header)
            };
            let headers: Vec<_> = headers.iter().map(header).collect();
            let status = StatusCode::from_u16(status).unwrap();
            let record = Record::new(fingerprint, status, headers, body.map(Bytes::from_static));
            Entry::Record {
                token: TOKEN,
                record: Arc::new(record),
            }
        };
        let headers: [(_, &[u8]); 6] = [
            ("location", b"/orders/1"),
            ("etag", b"\"\xe9\xff\t\""),
            ("server", "é\\".as_bytes()),
            ("link", b"</a>"),
            ("link", b""),
            ("authorization", b"s"),
        ];
        [
            (first_line("P"), claim),
            (
                first_line("C") + "{\"status\":null,\"headers\":[],\"body\":null}\n",
                Entry::Record {
                    token: TOKEN,
                    record: Arc::new(Record::unknown(fingerprint)),
                },
            ),
            (
                first_line("C")
                    + r#"{"status":201,"headers":[["location","/orders/1"],["etag","\"éÿ\t\""],["server","é\\"],["link","</a>"],["link",""],["authorization","s"]],"latin1":[1],"sensitive":[5],"body":8}"#
                    + "\n{\"id\":1}",
                record(201, &headers, Some(b"{\"id\":1}")),
            ),
            (
                first_line("C") + "{\"status\":204,\"headers\":[],\"body\":null}\n",
                record(204, &[], None),
            ),
        ]
    }

    #[test]
    fn entries_are_read_and_written_in_format_1() {
        for (text, entry) in samples() {
            assert_eq!(read("here", &text.clone().into(), HOUR).unwrap(), entry);
            assert_eq!(write(&entry).unwrap(), text);
            if let Entry::Record { record, .. } = entry {
                let Entry::Record { record: read, .. } = read("here", &text.into(), HOUR).unwrap()
                else {
                    panic!("a claim");
                };
                let sensitive = |record: &Record| -> Vec<_> {
                    record
                        .headers()
                        .iter()
                        .map(|(_, value)| value.is_sensitive())
                        .collect()
                };
                assert_eq!(sensitive(&read), sensitive(&record));
            }
        }
    }

    #[test]
    fn fields_that_a_later_version_adds_are_ignored() {
        let [.., (text, entry)] = samples();
        let later = text.replacen("{\"", "{\"later\":{\"a\":[1]},\"", 1);
        assert_ne!(later, text);
        assert_eq!(read("here", &later.into(), HOUR).unwrap(), entry);
    }

    #[track_caller]
    fn assert_unreadable(value: impl Into<Bytes>, reason: &str) {
        let error = read("this key", &value.into(), HOUR).unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Unreadable);
        let text = error.to_string();
        assert!(
            text.starts_with("the value at this key ") && text.contains(reason),
            "{text}"
        );
    }

    #[test]
    fn a_damaged_or_foreign_value_is_an_error_and_never_an_entry() {
        for (text, _) in samples() {
            for end in 0..text.len() {
                // A value that was cut off is an error, even if the cut is between two lines.
                assert_unreadable(text.as_bytes().get(..end).unwrap().to_vec(), "");
            }
            assert_unreadable(format!("{text}x"), "is damaged");
            for position in 0..FIRST_LINE {
                let mut changed = text.clone().into_bytes();
                *changed.get_mut(position).unwrap() = b'+';
                assert_unreadable(changed, "");
            }
        }
        let [.., (text, _), _] = samples();
        for (from, to) in [
            ("\"status\":201", "\"status\":20"),
            ("\"status\"", "\"x\""),
            ("\"headers\"", "\"x\""),
            ("\"latin1\":[1]", "\"latin1\":[-1]"),
            ("\"body\":8", "\"body\":9"),
            ("\"body\":8", "\"body\":null"),
            ("\"body\":8", "\"x\":8"),
            ("location", "loca tion"),
            ("/orders", "\\n"),
            ("IDP1C", "IDP1P"),
        ] {
            let changed = text.replacen(from, to, 1);
            assert_ne!(changed, text, "{to}");
            assert_unreadable(changed, "is damaged");
        }
        for foreign in ["", "42", "{\"status\":201}"] {
            assert_unreadable(foreign, "another program has written this value");
        }
        assert_unreadable("IDP2C ", "another version of this library wrote this value");
    }
}
