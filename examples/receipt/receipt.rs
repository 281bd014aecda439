//! Makes a write to MySQL or MariaDB happen once: a receipt commits in the same transaction.

use std::{fmt, time::Duration};

use serde::{Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use sqlx::{
    Connection as _, Executor as _, MySql, MySqlConnection, MySqlPool, pool::PoolConnection,
};

/// A duplicate that arrives later than this writes again.
pub(crate) const RETENTION: Duration = Duration::from_hours(7 * 24);
const PURGE_INTERVAL: Duration = Duration::from_mins(1);
const PURGE_BATCH_ROWS: u64 = 1000;

/// `id` must stay the only unique key, because each unique violation counts as a duplicate.
/// `result` is NULL only before the commit.
pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS receipts (
        id BINARY(32) PRIMARY KEY,
        payload BINARY(32) NOT NULL,
        result LONGBLOB,
        created_at DATETIME NOT NULL,
        INDEX (created_at)
    ) ENGINE = InnoDB";

/// Identifies one write. Do not show its digests to clients, who could guess the input from them.
pub(crate) struct Receipt {
    id: [u8; 32],
    payload: [u8; 32],
}

impl Receipt {
    /// `key` is the idempotency key of a request, the key of a workflow's step, or a message id.
    /// `caller` says whose key it is, and includes the tenant.
    ///
    /// `input` is everything that the write depends on. Equal inputs must give equal JSON, so do
    /// not use a `HashMap` or a `HashSet`.
    pub(crate) fn new(
        operation: &str,
        caller: &str,
        key: &str,
        input: &impl Serialize,
    ) -> Result<Self, ReceiptError> {
        // In a JSON array, caller "1" with key "23" differs from caller "12" with key "3".
        let id = digest(&[operation, caller, key])?;
        let payload = digest(&(id, input))?;
        Ok(Self { id, payload })
    }

    /// Runs `write` in a transaction, or returns the result that an earlier run has committed.
    /// `pool` must connect to the primary.
    ///
    /// An `Ok` of `write` commits together with the receipt, and an `Err` rolls both back. `write`
    /// must return each database error: after most errors, its other statements could still commit.
    pub(crate) async fn write_once<T, E>(
        &self,
        pool: &MySqlPool,
        write: impl AsyncFnOnce(&mut MySqlConnection) -> Result<T, E>,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        E: From<ReceiptError>,
    {
        let mut session = WithoutAutocommit::acquire(pool)
            .await
            .map_err(ReceiptError::Database)?;
        let result = self.write_on(&mut session.connection, write).await;
        session.release().await;
        result
    }

    async fn write_on<T, E>(
        &self,
        connection: &mut MySqlConnection,
        write: impl AsyncFnOnce(&mut MySqlConnection) -> Result<T, E>,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        E: From<ReceiptError>,
    {
        let mut tx = connection.begin().await.map_err(ReceiptError::Database)?;

        // The insert comes first. A duplicate waits here until the first run has ended, so the
        // checks in `write` never see the effect of that run.
        let is_first = self.insert(&mut tx).await?;
        if !is_first {
            // The snapshot of this transaction may be older than the receipt.
            tx.rollback().await.map_err(ReceiptError::Database)?;
            return Ok(self.read_result(connection).await?);
        }

        // An early return drops the transaction, which rolls it back.
        let result = write(&mut tx).await?;
        self.store_result(&mut tx, &result).await?;
        tx.commit().await.map_err(ReceiptError::Database)?;
        Ok(result)
    }

    /// Returns false if the receipt exists already.
    async fn insert(&self, connection: &mut MySqlConnection) -> Result<bool, ReceiptError> {
        let sql = "INSERT INTO receipts (id, payload, created_at) VALUES (?, ?, UTC_TIMESTAMP())";
        let inserted = sqlx::query(sql)
            .bind(self.id.as_slice())
            .bind(self.payload.as_slice())
            .execute(connection)
            .await;
        match inserted {
            Ok(_) => Ok(true),
            Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Ok(false),
            Err(error) => Err(ReceiptError::Database(error)),
        }
    }

    async fn store_result(
        &self,
        connection: &mut MySqlConnection,
        result: &impl Serialize,
    ) -> Result<(), ReceiptError> {
        let json = serde_json::to_vec(result).map_err(ReceiptError::Json)?;
        let updated = sqlx::query("UPDATE receipts SET result = ? WHERE id = ? AND result IS NULL")
            .bind(json)
            .bind(self.id.as_slice())
            .execute(connection)
            .await
            .map_err(ReceiptError::Database)?;
        // After a deadlock that `write` has ignored, the receipt is missing or belongs to a
        // duplicate. `COMMIT` would still succeed.
        if updated.rows_affected() == 0 {
            return Err(ReceiptError::RolledBack);
        }
        Ok(())
    }

    async fn read_result<T: DeserializeOwned>(
        &self,
        connection: &mut MySqlConnection,
    ) -> Result<T, ReceiptError> {
        let (payload, json): (Vec<u8>, Vec<u8>) =
            sqlx::query_as("SELECT payload, result FROM receipts WHERE id = ?")
                .bind(self.id.as_slice())
                .fetch_one(connection)
                .await
                .map_err(ReceiptError::Database)?;
        if payload != self.payload {
            return Err(ReceiptError::KeyReused);
        }
        // The error of `serde_json` can quote the result, which must not be logged.
        serde_json::from_slice(&json).map_err(|_| ReceiptError::UnreadableResult)
    }
}

/// A connection on which only `COMMIT` commits. A deadlock ends the transaction, and with autocommit,
/// each later statement would commit at once, without a receipt.
struct WithoutAutocommit {
    connection: PoolConnection<MySql>,
    is_restored: bool,
}

impl WithoutAutocommit {
    async fn acquire(pool: &MySqlPool) -> sqlx::Result<Self> {
        let mut session = Self {
            connection: pool.acquire().await?,
            is_restored: false,
        };
        session.connection.execute("SET autocommit = 0").await?;
        Ok(session)
    }

    async fn release(mut self) {
        // The `SET` alone would commit an open transaction.
        let restored = self.connection.execute("ROLLBACK; SET autocommit = 1");
        self.is_restored = restored.await.is_ok();
    }
}

/// Other users of the pool rely on autocommit, also if this request is cancelled.
impl Drop for WithoutAutocommit {
    fn drop(&mut self) {
        if !self.is_restored {
            self.connection.close_on_drop();
        }
    }
}

fn digest(value: &impl Serialize) -> Result<[u8; 32], ReceiptError> {
    let json = serde_json::to_vec(value).map_err(ReceiptError::Json)?;
    Ok(Sha256::digest(json).into())
}

/// Deletes expired receipts until the process ends. Each replica may run this task.
pub(crate) async fn purge_periodically(pool: MySqlPool) {
    loop {
        if let Err(error) = purge(&pool).await {
            tracing::warn!(%error, "expired receipts cannot be deleted");
        }
        tokio::time::sleep(PURGE_INTERVAL).await;
    }
}

/// Deletes in batches, so that no statement holds its locks for long.
async fn purge(pool: &MySqlPool) -> sqlx::Result<()> {
    let sql = "DELETE FROM receipts WHERE created_at < UTC_TIMESTAMP() - INTERVAL ? SECOND
               ORDER BY created_at LIMIT ?";
    loop {
        let deleted = sqlx::query(sql)
            .bind(RETENTION.as_secs())
            .bind(PURGE_BATCH_ROWS)
            .execute(pool)
            .await?;
        if deleted.rows_affected() < PURGE_BATCH_ROWS {
            return Ok(());
        }
    }
}

#[derive(Debug)]
pub(crate) enum ReceiptError {
    /// The key has a receipt for a different input. Answer with a 422.
    KeyReused,
    /// The write may have committed. Answer with a 5xx, so that the client retries with its key.
    Database(sqlx::Error),
    /// The database has rolled the transaction back, but `write` has returned `Ok`. Answer with a 5xx.
    RolledBack,
    /// The input or the result cannot be converted to JSON.
    Json(serde_json::Error),
    /// The write has committed, but its stored result does not have the expected type.
    UnreadableResult,
}

impl fmt::Display for ReceiptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeyReused => f.write_str("the key was already used with a different payload"),
            Self::Database(error) => write!(f, "the transaction of a receipt has failed: {error}"),
            Self::RolledBack => f.write_str(
                "the transaction of a receipt was rolled back, but its closure has succeeded: return \
                 each database error",
            ),
            Self::Json(error) => write!(f, "the JSON of a receipt cannot be converted: {error}"),
            Self::UnreadableResult => f.write_str("the result in a receipt has an unexpected type"),
        }
    }
}

impl std::error::Error for ReceiptError {}
