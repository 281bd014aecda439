//! The statement that stores a record in a transaction of the application.

use std::time::Duration;

use sqlx::{SqlSafeStr as _, SqlStr};

use super::{PostgresStore, entry_statements::advisory_lock, values::millis};
use crate::{key::StorageKey, store::Entry};

/// Runs `in_transaction.sql`, and then the rest of a statement.
macro_rules! in_transaction {
    ($($rest:expr),+) => {
        concat!(
            "WITH in_transaction (is_open) AS (\n",
            include_str!("postgres/in_transaction.sql"),
            ")",
            $($rest),+
        )
    };
}

const RECORD: &str = in_transaction!(",\n", include_str!("postgres/record.sql"));
const RECORD_NOTHING: &str = in_transaction!("\n", include_str!("postgres/record_nothing.sql"));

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
    pub(crate) fn record_statement(
        &self,
        key: &StorageKey,
        record: &Entry,
        lifetime: Duration,
    ) -> RecordStatement {
        let value = serde_json::json!({
            "namespace": self.namespace.as_str(),
            "key": const_hex::encode(key.as_bytes()),
            "lock": advisory_lock(key),
            "token": const_hex::encode(record.token().as_bytes()),
            "record": const_hex::encode(record.to_bytes()),
            "lifetime": millis(lifetime),
            "idle_timeout": millis(self.idle_timeout),
        });
        RecordStatement {
            sql: self.table.statement(RECORD),
            value: value.to_string(),
        }
    }
}
