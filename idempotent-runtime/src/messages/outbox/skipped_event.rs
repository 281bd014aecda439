//! Tells the admin pages why a retry or a discard has skipped an event.

use serde::{Deserialize, Serialize};

use super::{
    Outbox,
    failed_event::{FailedEventId, parse},
};
use crate::{
    database::SqlDatabase,
    error::Error,
    messages::table_access::{Statement, Value, statement},
};

const EXPLAIN: Statement = statement!("explain_skipped.sql" in "sql");

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SkippedEvent {
    pub(crate) id: FailedEventId,
    pub(crate) reason: SkipReason,
    pub(crate) message_id: Option<String>,
    pub(crate) event_type: Option<String>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SkipReason {
    Gone,
    NotFailed,
    TooOld,
    Publishing,
    /// The outbox could not be read after the change.
    Unknown,
}

impl<DB: SqlDatabase> Outbox<DB> {
    /// Returns one value for each id. This cannot fail, because the other events have been changed.
    pub(crate) async fn explain_skipped(
        &self,
        ids: &[FailedEventId],
        is_retry: bool,
    ) -> Vec<SkippedEvent> {
        let (stored, reason) = match self.read_skipped(ids, is_retry).await {
            Ok(stored) => (stored, SkipReason::Gone),
            Err(_) => (Vec::new(), SkipReason::Unknown),
        };
        let explain = |&id| {
            let event = stored.iter().find(|event| event.id == id);
            event.cloned().unwrap_or(SkippedEvent {
                id,
                reason,
                message_id: None,
                event_type: None,
            })
        };
        ids.iter().map(explain).collect()
    }

    async fn read_skipped(
        &self,
        ids: &[FailedEventId],
        is_retry: bool,
    ) -> Result<Vec<SkippedEvent>, Error> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let ids = serde_json::json!(ids).to_string();
        let values = [
            Value::Text(self.namespace.as_str()),
            Value::Text(&ids),
            Value::OptionalTime(is_retry.then_some(self.max_retry_age)),
        ];
        parse(self.database.read(EXPLAIN, &values, DB::json_rows).await)
    }
}
