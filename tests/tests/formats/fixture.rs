//! Reads the files in `fixtures/1`.

use std::{fs, time::Duration};

use idempotent_runtime::store::{Entry, StorageKey};
use serde::{Deserialize, de::DeserializeOwned};

pub(crate) fn bytes(path: &str) -> Vec<u8> {
    let path = format!(
        "{}/tests/formats/fixtures/1/{path}",
        env!("CARGO_MANIFEST_DIR")
    );
    fs::read(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

pub(crate) fn text(path: &str) -> String {
    String::from_utf8(bytes(path)).unwrap()
}

pub(crate) fn json<T: DeserializeOwned>(path: &str) -> T {
    serde_json::from_str(&text(path)).unwrap()
}

/// A request or a started workflow that has left an entry in each store.
#[derive(Deserialize)]
pub(crate) struct Request {
    /// The name of the file in `entries`. For a request, also its idempotency key.
    pub(crate) name: String,
    storage_key: String,
    /// The calls that finish the payment, each as its step and its provider key.
    #[serde(default)]
    pub(crate) calls: Vec<String>,
}

impl Request {
    pub(crate) fn all() -> Vec<Self> {
        json("requests.json")
    }

    pub(crate) fn named(name: &str) -> Self {
        let mut all = Self::all().into_iter();
        all.find(|request| request.name == name).unwrap()
    }

    pub(crate) fn key(&self) -> StorageKey {
        self.storage_key.parse().unwrap()
    }

    pub(crate) fn bytes(&self) -> String {
        text(&format!("entries/{}.txt", self.name))
    }

    pub(crate) fn entry(&self) -> Entry {
        Entry::from_bytes(self.bytes(), Duration::from_secs(30)).unwrap()
    }

    pub(crate) fn is_journal(&self) -> bool {
        matches!(self.entry(), Entry::Journal(_))
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.entry(), Entry::Journal(journal) if journal.state.is_open())
    }

    /// Compares a new entry with the fixture, except for tokens, salts and times.
    #[track_caller]
    pub(crate) fn assert_like(&self, entry: &Entry) {
        self.assert_at_stage(&self.name, entry);
    }

    /// Like `assert_like`, with the fixture of another request and the fingerprint of this one.
    #[track_caller]
    pub(crate) fn assert_at_stage(&self, name: &str, entry: &Entry) {
        let stage = Self::named(name);
        let expected = stage.bytes().replace(&stage.digest(), &self.digest());
        assert_eq!(masked(&encoded(entry), 10), masked(&expected, 10), "{name}");
    }

    /// The digest of the fingerprint.
    fn digest(&self) -> String {
        let bytes = self.bytes();
        let mut fields = bytes.split([' ', ':', '\n']);
        fields.find(|field| field.len() == 64).unwrap().to_owned()
    }
}

pub(crate) fn encoded(entry: &Entry) -> String {
    String::from_utf8(entry.to_bytes().into()).unwrap()
}

/// Replaces the token in the first line, and all numbers of at least `digits` digits.
pub(crate) fn masked(entry: &str, digits: usize) -> String {
    let text = format!("{}{}", &entry[..5], &entry[38..]);
    let is_same_kind = |a: &u8, b: &u8| a.is_ascii_digit() == b.is_ascii_digit();
    let parts = text.as_bytes().chunk_by(is_same_kind).map(|part| {
        let is_long_number = part[0].is_ascii_digit() && part.len() >= digits;
        if is_long_number {
            "#"
        } else {
            str::from_utf8(part).unwrap()
        }
    });
    parts.collect()
}
