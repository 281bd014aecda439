//! Journals in Redis, and the index that lists the open ones.
//!
//! ```text
//! IDP1J <version> <opened> <written> <state> <caller> <scheme> <digest>
//! <the content>
//! ```
//!
//! The keys of a namespace are spread over 64 hash tags. Each tag has a sorted set, so that one
//! script can change an entry and its index, in a cluster too. All scores are zero, so the members
//! are sorted as strings. An open journal has these members:
//!
//! ```text
//! open <opened> <id> <caller>
//! caller <caller> <id>
//! in_doubt <id>                  only while a step is in doubt
//! ```

use std::{any::Any, collections::BTreeMap, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use const_hex::{decode_to_array, encode};
use futures_util::future::try_join_all;
use once_cell::sync::Lazy;
use redis::cmd;

use super::{RedisStore, Stored, connection::Script, errors::explain, milliseconds, read, write};
use crate::store::{
    self, Entry, EntryVersion, Fingerprint, JournalEntry, JournalSet, JournalState, Journals,
    ListPosition, StorageKey, Store, StoreError, StoreErrorKind, Swap, Token, UnixMillis, format,
};

static SWAP: Lazy<Script> =
    Lazy::new(|| Script::new(concat!(include_str!("find.lua"), include_str!("swap.lua"))));
static UNLIST: Lazy<Script> = Lazy::new(|| Script::new(include_str!("unlist.lua")));

pub(super) const JOURNAL: &str = "IDP1J";
/// More tags would spread the keys more evenly over a cluster, but a list has to read all indexes.
const HASH_TAGS: u8 = 64;

pub(super) fn hash_tag(key: &StorageKey) -> u8 {
    key.as_bytes()[0] % HASH_TAGS
}

impl RedisStore {
    fn index(&self, tag: u8) -> String {
        format!("{}:{{{tag}}}:journals", self.namespace.as_str())
    }

    /// Like [`Journals::swap`]. If `expected` is `None`, the key must be free.
    pub(super) async fn compare_and_set(
        &self,
        key: &StorageKey,
        expected: Option<EntryVersion>,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let index = self.index(hash_tag(key));
        let key = self.key(key);
        let expected = expected.map_or_else(String::new, |expected| {
            let (kind, token) = match expected {
                EntryVersion::Claim { token } => (format::CLAIM, token),
                EntryVersion::Journal { version } => (JOURNAL, version),
                EntryVersion::Record { token } => (format::RECORD, token),
            };
            format!("{kind} {}", encode(token.as_bytes()))
        });
        let value = new.map(|new| write(&key, &new)).transpose()?;
        let values = [expected.as_bytes(), value.as_deref().unwrap_or_default()];
        let (written_at, stored): (Option<UnixMillis>, Stored) = self
            .connection
            .run(
                &SWAP,
                &[&key, &index],
                &values,
                Some(milliseconds(lifetime)),
            )
            .await
            .map_err(|error| explain(&key, error))?;
        Ok(match written_at {
            Some(at) => Swap::Written { at },
            None => Swap::Rejected {
                stored: read(&key, Ok(stored))?,
            },
        })
    }

    /// Merges the indexes. Returns up to `limit` members, and none only at the end of the list.
    async fn next_members(
        &self,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<BTreeMap<ListPosition, String>> {
        // Keys are digests, so an index rarely has much more than its share of a page.
        let share = limit / usize::from(HASH_TAGS) * 2 + 6;
        let batches = (0..HASH_TAGS).map(|tag| self.read_index(tag, after, share));
        let batches = try_join_all(batches).await?;
        // The merged list may have gaps after the end of a full batch.
        let full = batches.iter().filter(|batch| batch.len() == share);
        let end = full.filter_map(|batch| batch.keys().last()).min().copied();
        let merged: BTreeMap<_, _> = batches.into_iter().flatten().collect();
        let members = merged.into_iter().take(limit);
        Ok(members
            .filter(|(position, _)| end.is_none_or(|end| *position <= end))
            .collect())
    }

    async fn read_index(
        &self,
        tag: u8,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<BTreeMap<ListPosition, String>> {
        let index = self.index(tag);
        // `!` is the character after the space.
        let start = format!("(open {:015} {}!", after.opened_at, after.key);
        let mut range = cmd("ZRANGE");
        range.arg(&index).arg(start).arg("(open!");
        range.arg("BYLEX").arg("LIMIT").arg(0).arg(limit);
        let members = self.connection.send::<Vec<String>>(&range).await;
        let members = members.map_err(|error| explain(&index, error))?;
        let parsed = members.into_iter().map(|member| {
            let mut fields = member.split(' ').skip(1);
            let opened_at = fields.next()?.parse().ok()?;
            let key = fields.next()?.parse().ok()?;
            Some((ListPosition { opened_at, key }, member))
        });
        parsed
            .collect::<Option<_>>()
            .ok_or_else(|| StoreError::unreadable(format!("the index {index} is damaged")))
    }

    async fn read_listed(
        &self,
        position: ListPosition,
        member: String,
    ) -> store::Result<Option<(StorageKey, JournalEntry)>> {
        let id = position.key;
        match self.get(&id).await {
            Ok(Some(Entry::Journal(journal))) if journal.position(id) == Some(position) => {
                return Ok(Some((id, *journal)));
            }
            Ok(_) => {
                let keys = [&*self.key(&id), &*self.index(hash_tag(&id))];
                let is_lost: bool = self
                    .connection
                    .run(&UNLIST, &keys, &[member.as_bytes()], None)
                    .await
                    .map_err(|error| explain(keys[0], error))?;
                if is_lost {
                    tracing::error!(key = %id, "an open journal was evicted or deleted from Redis, so its request may be half done: check it by hand, and set `maxmemory-policy noeviction`");
                }
            }
            Err(error) if error.kind() == StoreErrorKind::Unreadable => {
                store::journal::report_unlisted(&id, &error);
            }
            Err(error) => return Err(error),
        }
        Ok(None)
    }
}

#[async_trait]
impl Journals for RedisStore {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        self.compare_and_set(key, Some(expected), new, lifetime)
            .await
    }

    async fn list(
        &self,
        mut after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        let mut journals = Vec::new();
        while journals.len() < limit {
            let members = self.next_members(after, limit - journals.len()).await?;
            let Some((last, _)) = members.last_key_value() else {
                break;
            };
            after = *last;
            let listed = members
                .into_iter()
                .map(|(position, member)| self.read_listed(position, member));
            journals.extend(try_join_all(listed).await?.into_iter().flatten());
        }
        Ok(journals)
    }

    async fn count(&self, set: JournalSet) -> store::Result<usize> {
        let prefix = &match set {
            JournalSet::Open => "open".to_owned(),
            JournalSet::InDoubt => "in_doubt".to_owned(),
            JournalSet::OpenBy(caller) => format!("caller {}", encode(caller)),
        };
        let counts = (0..HASH_TAGS).map(|tag| async move {
            let index = self.index(tag);
            let mut count = cmd("ZLEXCOUNT");
            count
                .arg(&index)
                .arg(format!("({prefix} "))
                .arg(format!("({prefix}!"));
            let count = self.connection.send::<usize>(&count).await;
            count.map_err(|error| explain(&index, error))
        });
        Ok(try_join_all(counts).await?.into_iter().sum())
    }

    fn namespace(&self) -> &str {
        self.namespace.as_str()
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}

/// `swap.lua` replaces each `now` with the time of the server.
pub(super) fn write_journal(journal: &JournalEntry) -> Bytes {
    let version = encode(journal.version.as_bytes());
    let opened = journal
        .opened_at
        .map_or_else(|| "now".to_owned(), |opened| format!("{opened:015}"));
    let state = journal.state.name();
    let caller = journal.caller.map_or_else(|| "none".to_owned(), encode);
    let scheme = journal.fingerprint.scheme();
    let digest = encode(journal.fingerprint.digest());
    let line = format!("{JOURNAL} {version} {opened} now {state} {caller} {scheme} {digest}\n");
    [line.as_bytes(), &journal.content].concat().into()
}

pub(super) fn read_journal(value: &Bytes, now: UnixMillis) -> Option<JournalEntry> {
    let end = memchr::memchr(b'\n', value)?;
    let fields: Vec<_> = str::from_utf8(value.get(..end)?).ok()?.split(' ').collect();
    let [
        JOURNAL,
        version,
        opened,
        written,
        state,
        caller,
        scheme,
        digest,
    ] = *fields
    else {
        return None;
    };
    Some(JournalEntry {
        version: Token::from_bytes(decode_to_array(version).ok()?),
        fingerprint: Fingerprint::from_parts(scheme.parse().ok()?, decode_to_array(digest).ok()?),
        state: JournalState::from_name(state)?,
        caller: match caller {
            "none" => None,
            caller => Some(decode_to_array(caller).ok()?),
        },
        content: value.slice(end + 1..),
        opened_at: Some(opened.parse().ok()?),
        written_at: written.parse().ok()?,
        read_at: now,
    })
}
