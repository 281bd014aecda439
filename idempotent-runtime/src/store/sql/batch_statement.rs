//! One statement that writes the entries of several requests.

use std::time::Duration;

use serde::Serialize;

use super::{
    SqlStore,
    entry_statements::{NewRow, advisory_lock, kind_and_token},
    result_row::EntryRow,
};
use crate::{
    clock,
    database::{SqlDatabase, Statement, Value, millis, statement},
    key::StorageKey,
    store::{Entry, EntryVersion, StoreError},
};

const BATCH: Statement = statement!("batch.sql");
const READ_BATCH: Statement = Statement {
    postgres: include_str!("postgres/read_batch.sql"),
    ..BATCH
};
/// Fails if the handler has ended its transaction, because the journals would be committed at once.
const INSERT_JOURNALS: Statement = Statement {
    postgres: concat!(
        include_str!("postgres/insert_journals.sql"),
        include_str!("../../database/postgres/check_open.sql"),
    ),
    // The caller has checked the transaction.
    ..BATCH
};

/// A transaction inserts its new journals in statements of about this size.
const MAX_INSERT_BYTES: usize = 8 << 20;
/// A larger record or journal is written alone, so that it delays no other write.
const MAX_WRITTEN_BYTES: usize = 16 << 10;
/// The stored entries that a batch returns share this size equally.
const MAX_FOUND_BYTES: usize = 8 << 20;
/// A batch has room for this many new keys, and for at least as many writes of running requests. If
/// those are small, it takes more of them, up to `MAX_SMALL_WRITES` in `group_commit.rs`.
pub(super) const WRITES_PER_PRIORITY: usize = 64;

/// When an entry is written.
#[derive(Clone, Copy)]
pub(super) enum Condition {
    /// The key has no row, or has the claim with the token of the new entry. This is the usual case
    /// of [`Entry::may_replace`].
    FreeOrOwnClaim,
    /// The key has this entry.
    Stored(EntryVersion),
}

/// The fields that `batch.sql` reads. Bytes are hexadecimal, and times are in milliseconds.
#[derive(Serialize)]
struct BatchWrite<'a> {
    key: String,
    lock: i64,
    may_insert: bool,
    expected_kind: Option<&'static str>,
    expected_token: Option<String>,
    token: String,
    fingerprint: String,
    lease: Option<i64>,
    lifetime: i64,
    record: Option<String>,
    #[serde(flatten)]
    journal: Option<JournalColumns<'a>>,
}

#[derive(Serialize)]
struct JournalColumns<'a> {
    journal: String,
    journal_state: &'static str,
    caller: Option<String>,
    opened_at: Option<i64>,
    workflow: Option<&'a str>,
    due_in: Option<i64>,
    stuck_since: Option<i64>,
}

/// What a batch does with one key.
pub(super) struct BatchCommand {
    json: String,
    is_read: bool,
}

impl BatchCommand {
    /// For `batch.sql`, this is a write whose condition is never met. So it returns the stored entry.
    pub(super) fn read(key: &StorageKey) -> Self {
        let key = const_hex::encode(key.as_bytes());
        Self {
            json: format!(r#"{{"key":"{key}","may_insert":false}}"#),
            is_read: true,
        }
    }

    /// Returns `None` if the entry is too large for a batch.
    pub(super) fn write(
        key: &StorageKey,
        condition: Condition,
        entry: &Entry,
        lifetime: Duration,
    ) -> Option<Self> {
        if entry.size() > MAX_WRITTEN_BYTES {
            return None;
        }
        Self::encode(key, condition, entry, lifetime).ok()
    }

    fn encode(
        key: &StorageKey,
        condition: Condition,
        entry: &Entry,
        lifetime: Duration,
    ) -> serde_json::Result<Self> {
        let row = NewRow::of(entry);
        let expected = match (condition, entry) {
            (Condition::Stored(version), _) => Some(version),
            (Condition::FreeOrOwnClaim, Entry::Journal(_)) => None,
            (Condition::FreeOrOwnClaim, _) => Some(EntryVersion::Claim { token: row.token }),
        };
        let (expected_kind, expected_token) = expected.map(kind_and_token).unzip();
        let write = BatchWrite {
            key: const_hex::encode(key.as_bytes()),
            lock: advisory_lock(key),
            may_insert: matches!(condition, Condition::FreeOrOwnClaim),
            expected_kind,
            expected_token: expected_token.map(|token| const_hex::encode(token.as_bytes())),
            token: const_hex::encode(row.token.as_bytes()),
            fingerprint: const_hex::encode(row.fingerprint),
            lease: row.lease.map(millis),
            lifetime: millis(lifetime),
            record: row.record.map(const_hex::encode),
            journal: row.journal.map(|journal| {
                let schedule = journal.schedule.as_ref();
                JournalColumns {
                    journal: const_hex::encode(&journal.content),
                    journal_state: journal.state.name(),
                    caller: journal.caller.map(const_hex::encode),
                    opened_at: journal.opened_at,
                    workflow: schedule.map(|schedule| &*schedule.workflow),
                    due_in: schedule
                        .and_then(|schedule| schedule.due_in)
                        .map(clock::to_millis),
                    stuck_since: journal.stuck_since,
                }
            }),
        };
        Ok(Self {
            json: serde_json::to_string(&write)?,
            is_read: false,
        })
    }

    /// How many bytes this command adds to the statement.
    pub(super) fn size(&self) -> usize {
        self.json.len()
    }
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Sends commands with different keys, and commits them together. Returns at most one row for
    /// each.
    pub(super) async fn execute_batch(
        &self,
        connection: &mut DB::Connection,
        commands: &[BatchCommand],
    ) -> sqlx::Result<Vec<EntryRow>> {
        let reads = commands.iter().filter(|command| command.is_read).count();
        // Only reads and new keys count for a share. Further writes belong to running requests:
        // renewals, records and swaps. These rarely return an entry, so they must not shrink the
        // shares and push a large replay out of the batch.
        let max_found_bytes = match commands.len() {
            ..=1 => usize::MAX,
            count => MAX_FOUND_BYTES / count.min(reads + WRITES_PER_PRIORITY),
        };
        let json = json_array(commands);
        let values = [
            Value::Text(self.namespace.as_str()),
            Value::Text(&json),
            Value::Number(max_found_bytes.try_into().unwrap_or(i64::MAX)),
        ];
        let is_read = reads == commands.len();
        let statement = if is_read { READ_BATCH } else { BATCH };
        DB::fetch(connection, &self.sql(statement), &values).await
    }

    /// Adds open journals whose keys are random, at the end of a handler's transaction.
    pub(in crate::store) async fn insert_journals(
        &self,
        transaction: &mut DB::Connection,
        journals: &[(StorageKey, Entry)],
    ) -> Result<(), StoreError> {
        let not_written =
            || StoreError::rolled_back("the journal of a new workflow was not written");
        let mut journals = journals.iter().peekable();
        while journals.peek().is_some() {
            let (mut commands, mut size) = (Vec::new(), 0);
            while let Some((key, journal)) = journals.next_if(|_| size < MAX_INSERT_BYTES) {
                let command =
                    BatchCommand::encode(key, Condition::FreeOrOwnClaim, journal, Duration::MAX);
                let command = command.map_err(|error| not_written().with_source(error))?;
                size += command.size();
                commands.push(command);
            }
            let json = json_array(&commands);
            let values = [Value::Text(self.namespace.as_str()), Value::Text(&json)];
            let written = DB::execute(transaction, &self.sql(INSERT_JOURNALS), &values).await?;
            if written < commands.len() as u64 {
                return Err(not_written());
            }
        }
        Ok(())
    }
}

fn json_array(commands: &[BatchCommand]) -> String {
    let items: Vec<_> = commands.iter().map(|command| &*command.json).collect();
    format!("[{}]", items.join(","))
}
