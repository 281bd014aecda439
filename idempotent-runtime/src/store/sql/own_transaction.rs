//! The statements for a request that commits its record in a transaction of the application: the
//! renewal of its claim, the record, and the read that confirms the record.

use std::time::Duration;

use sqlx::{Postgres, SqlSafeStr as _, SqlStr};

use super::{
    PostgresStore, batch_statement::Condition, entry_statements::advisory_lock,
    new_key_limit::Priority, result_row::EntryRow,
};
use crate::{
    database::{Columns, FromColumns, Queries as _, Value, millis, unless_conflict},
    key::StorageKey,
    store::{self, Entry, claim_rules::RenewOutcome},
};

/// Runs `in_transaction.sql`, and then `$file`.
macro_rules! in_transaction {
    ($file:literal) => {
        concat!(
            "WITH in_transaction (is_open) AS (\n",
            include_str!("postgres/in_transaction.sql"),
            ")\n",
            include_str!($file)
        )
    };
}

const RECORD: &str = in_transaction!("postgres/record.sql");
const RECORD_NOTHING: &str = in_transaction!("postgres/record_nothing.sql");
const EXTEND_CLAIM: &str = include_str!("postgres/extend_claim.sql");

/// A statement and its only parameter, which any driver can bind as text.
pub(crate) struct RecordStatement {
    pub(crate) sql: SqlStr,
    pub(crate) value: String,
}

impl RecordStatement {
    /// The statement for a request without a key. It only checks that a transaction is open.
    pub(crate) fn without_key() -> Self {
        Self {
            sql: RECORD_NOTHING.into_sql_str(),
            value: String::new(),
        }
    }
}

impl PostgresStore {
    /// Returns the statement that replaces a claim with the `record` of the same token. This store
    /// must have written the claim, so that it knows the schema of its table.
    pub(in crate::store) fn record_statement(
        &self,
        key: &StorageKey,
        record: &Entry,
        lifetime: Duration,
    ) -> RecordStatement {
        // A namespace has no spaces.
        let value = format!(
            "{namespace} {key} {lock} {token} {lifetime} {idle_timeout} {record}",
            namespace = self.namespace.as_str(),
            key = const_hex::encode(key.as_bytes()),
            lock = advisory_lock(key),
            token = const_hex::encode(record.token().as_bytes()),
            lifetime = millis(lifetime),
            idle_timeout = millis(self.idle_timeout),
            record = const_hex::encode(record.to_bytes()),
        );
        let sql = self.table.statement(RECORD);
        RecordStatement { sql, value }
    }

    /// Starts the lease of this stored `claim` again, even if it has expired. Never creates a claim,
    /// and never waits for a locked row.
    ///
    /// A batch handles the usual case. Single renewals would wait in the pool of the application, and
    /// would take most of its connections from the handlers that wait there too.
    pub(in crate::store) async fn extend_claim(
        &self,
        key: &StorageKey,
        claim: &Entry,
        lease: Duration,
    ) -> store::Result<RenewOutcome> {
        let token = claim.token();
        let turn = self.queues.keys.turn(key).await;
        let condition = Condition::Stored(claim.version());
        let row = self.write_in_batch(&turn, Priority::Running, condition, claim, lease);
        match row.await? {
            Some(EntryRow::Written(_)) => return Ok(RenewOutcome::Renewed),
            Some(EntryRow::Found(row)) => {
                return Ok(match self.read(key, *row)? {
                    stored if stored.token() != token => RenewOutcome::Lost,
                    Entry::Claim(_) => RenewOutcome::Locked,
                    // The request has committed its record.
                    _ => RenewOutcome::Renewed,
                });
            }
            // The read that confirms the record must not wait for the pool too.
            None => drop(turn),
        }
        // Unlike a batch, this statement also finds a claim that has expired.
        let (mut connection, _permit) = self.writer().await?;
        let statement = self.table.statement(EXTEND_CLAIM);
        let [namespace, key] = self.primary_key(key);
        let values = [namespace, key, Value::Bytes(token.as_bytes())];
        let rows = Postgres::fetch(&mut connection, &statement, &values).await;
        Ok(match unless_conflict(connection.finish(rows))?.as_deref() {
            Some([]) => RenewOutcome::Lost,
            Some([OwnRow { is_locked: false }]) => RenewOutcome::Renewed,
            _ => RenewOutcome::Locked,
        })
    }
}

/// The row of `extend_claim.sql`.
struct OwnRow {
    is_locked: bool,
}

impl FromColumns for OwnRow {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        let is_locked = row.column("is_locked")?;
        Ok(Self { is_locked })
    }
}
