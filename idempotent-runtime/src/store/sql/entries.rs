//! Reads and writes claims and records as rows of the table.

use std::time::Duration;

use bytes::Bytes;

use super::{
    SqlStore,
    dialect::{EntryRow, SqlDatabase, Value},
    errors::unless_conflict,
};
use crate::{
    fingerprint::Fingerprint,
    record::Token,
    storage_key::StorageKey,
    store::{Claim, Entry, Put, StoreError, format},
};

/// Makes the advisory locks of this library differ from those of other programs in the same
/// database.
const ADVISORY_LOCKS: i64 = i64::from_be_bytes(*b"idempote");

/// The answer of the database to one statement.
#[derive(Default)]
struct Reply {
    /// The entry that was stored before this statement.
    found: Option<Entry>,
    has_written: bool,
    /// The token of the replaced claim, if another request had written this claim.
    replaced: Option<Token>,
}

impl<DB: SqlDatabase> SqlStore<DB> {
    pub(super) async fn find(
        &self,
        connection: &mut DB::Connection,
        key: &StorageKey,
    ) -> Result<Option<Entry>, StoreError> {
        let statement = self.table.statement(DB::FIND);
        let row = DB::entries(connection, &statement, &self.place(key))
            .await?
            .pop();
        row.map(|row| self.read(key, row)).transpose()
    }

    /// Returns `Put::Refused` if `entry` may not replace the stored entry. Writes nothing.
    pub(crate) async fn find_refusal(
        &self,
        connection: &mut DB::Connection,
        key: &StorageKey,
        entry: &Entry,
    ) -> Result<Option<Put>, StoreError> {
        let reply = self
            .send(connection, DB::FIND, key, &self.place(key))
            .await?;
        Ok(reply.and_then(|reply| refuse(entry, reply.found)))
    }

    /// Writes `entry` if it may replace the stored entry. Returns `None` if another request has
    /// just written under this key, or has claimed the key in an open transaction.
    pub(crate) async fn write(
        &self,
        connection: &mut DB::Connection,
        storage_key: &StorageKey,
        entry: &Entry,
        lifetime: Duration,
    ) -> Result<Option<Put>, StoreError> {
        let (token, fingerprint, lease, bytes) = match entry {
            Entry::Claim(claim) => {
                // The claim of a transactional handler has no lease. It ends with the transaction.
                let lease = Some(claim.lease).filter(|lease| !lease.is_zero());
                (claim.token, claim.fingerprint, lease, None)
            }
            Entry::Record { token, record } => {
                let bytes = format::write_record(*token, record)?;
                (*token, record.fingerprint, None, Some(bytes))
            }
        };
        // The advisory lock of `put.sql` is made from only 8 bytes of the key. If two keys share a
        // lock, one counts as busy while the other is written.
        let lock = storage_key
            .as_bytes()
            .first_chunk()
            .copied()
            .unwrap_or_default();
        let [namespace, key] = self.place(storage_key);
        let values = [
            namespace,
            key,
            Value::Bytes(token.as_bytes()),
            Value::Bytes(&[&[fingerprint.scheme()], &fingerprint.digest()[..]].concat()),
            Value::OptionalTime(lease),
            Value::Time(lifetime),
            Value::OptionalBytes(bytes.as_deref()),
            Value::Number(ADVISORY_LOCKS ^ i64::from_be_bytes(lock)),
        ];
        let is_transaction_claim = lease.is_none() && bytes.is_none();
        if let Some(claim) = DB::CLAIM.filter(|_| is_transaction_claim) {
            match self.execute(connection, claim, &values).await? {
                None => return Ok(None),
                Some(0) => {}
                Some(_) => return Ok(Some(Put::Written { replaced: None })),
            }
        }
        Ok(
            match self.send(connection, DB::PUT, storage_key, &values).await? {
                Some(answer) if answer.has_written => {
                    let found = answer.found.map(|found| found.token());
                    let replaced = answer.replaced.or(found);
                    Some(Put::Written { replaced })
                }
                Some(answer) => refuse(entry, answer.found),
                None => None,
            },
        )
    }

    /// Removes the claim with this token. Returns the entry that the key had before, if there was
    /// one. The outer `None` means that another request has written to the same row at the same
    /// time, so the caller must try again.
    pub(super) async fn delete(
        &self,
        connection: &mut DB::Connection,
        key: &StorageKey,
        token: Token,
    ) -> Result<Option<Option<Entry>>, StoreError> {
        let [namespace, key_value] = self.place(key);
        let values = [namespace, key_value, Value::Bytes(token.as_bytes())];
        let reply = self.send(connection, DB::REMOVE, key, &values).await?;
        Ok(reply.and_then(
            |Reply {
                 found, has_written, ..
             }| {
                let is_own = matches!(&found, Some(Entry::Claim(claim)) if claim.token == token);
                (has_written || !is_own).then_some(found)
            },
        ))
    }

    /// Replaces the entry with the same token by a record. `statement` is `COMPLETE` at the end of
    /// a transaction, and `SWAP` for [`Store::swap`](crate::store::Store::swap). Returns false if
    /// there is no such entry. Returns `None` if the database has refused the write, because
    /// another request was writing to the same row.
    pub(crate) async fn replace(
        &self,
        connection: &mut DB::Connection,
        statement: &'static str,
        key: &StorageKey,
        record: &Entry,
        lifetime: Duration,
    ) -> Result<Option<bool>, StoreError> {
        let (token, bytes) = (record.token(), format::write(record, lifetime)?);
        let [namespace, key] = self.place(key);
        let (token, bytes) = (Value::Bytes(token.as_bytes()), Value::Bytes(&bytes));
        let values = [namespace, key, token, bytes, Value::Time(lifetime)];
        let replaced = self.execute(connection, statement, &values).await?;
        Ok(replaced.map(|rows| rows > 0))
    }

    /// Returns how many rows were written, or `None` if another command has written to the same
    /// rows.
    pub(super) async fn execute(
        &self,
        connection: &mut DB::Connection,
        statement: &'static str,
        values: &[Value<'_>],
    ) -> Result<Option<u64>, StoreError> {
        let written = DB::execute(connection, &self.table.statement(statement), values).await;
        Ok(unless_conflict(written)?)
    }

    /// Returns `None` if another command has written to the same row at the same time.
    async fn send(
        &self,
        connection: &mut DB::Connection,
        statement: &'static str,
        key: &StorageKey,
        values: &[Value<'_>],
    ) -> Result<Option<Reply>, StoreError> {
        let rows = DB::entries(connection, &self.table.statement(statement), values).await;
        let Some(rows) = unless_conflict(rows)? else {
            return Ok(None);
        };
        let mut answer = Reply::default();
        for row in rows {
            if let (true, token, ..) = row {
                answer.has_written = true;
                answer.replaced = token.and_then(read_token);
            } else {
                answer.found = Some(self.read(key, row)?);
            }
        }
        Ok(Some(answer))
    }

    pub(super) fn place<'a>(&'a self, key: &'a StorageKey) -> [Value<'a>; 2] {
        let namespace = self.namespace.as_str();
        [Value::Text(namespace), Value::Bytes(key.as_bytes())]
    }

    fn read(
        &self,
        key: &StorageKey,
        (_, token, fingerprint, lease_left, record): EntryRow,
    ) -> Result<Entry, StoreError> {
        let place = format_args!("{key} in the table {}", self.table);
        if let Some(record) = record {
            let record = Bytes::from(record);
            return match format::read(place, &record, |_| Duration::ZERO)? {
                entry @ Entry::Record { .. } => Ok(entry),
                Entry::Claim(_) => Err(format::unreadable(place, &record)),
            };
        }
        let claim = || {
            // The number is negative if the lease has expired.
            let lease = lease_left
                .unwrap_or_default()
                .try_into()
                .unwrap_or_default();
            let fingerprint = fingerprint?;
            let (&scheme, digest) = fingerprint.split_first()?;
            Some(Entry::Claim(Claim {
                token: read_token(token?)?,
                fingerprint: Fingerprint::from_parts(scheme, digest.try_into().ok()?),
                lease: Duration::from_millis(lease),
            }))
        };
        claim().ok_or_else(|| format::unreadable(place, &[]))
    }
}

/// Returns `Put::Refused` if `entry` may not replace the `stored` entry.
fn refuse(entry: &Entry, stored: Option<Entry>) -> Option<Put> {
    let stored = stored.filter(|stored| !entry.may_replace(stored))?;
    Some(Put::Refused { stored })
}

fn read_token(bytes: Vec<u8>) -> Option<Token> {
    bytes.try_into().ok().map(Token::from_bytes)
}
