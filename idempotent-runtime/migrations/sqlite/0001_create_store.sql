-- The store of idempotent-runtime: a claim, a record or a journal for each key.
-- Apply this file once, in a transaction.

CREATE TABLE idempotency_records (
    namespace TEXT NOT NULL,
    key BLOB NOT NULL,
    token BLOB NOT NULL,
    fingerprint BLOB NOT NULL,
    leased_until INTEGER,
    expires_at INTEGER NOT NULL,
    record BLOB,
    -- How long the claim lasts without a renewal, in milliseconds.
    lease INTEGER,
    -- The token of the claim that this row has replaced, or else NULL or its own token. If the two
    -- tokens differ, two requests with the same key have run.
    replaced_token BLOB,
    -- The other columns are only set for a journal. Its version is in `token`.
    journal BLOB,
    -- `open`, `waiting`, `in_doubt` or `crashing`. An `empty` journal is not open, and expires.
    journal_state TEXT,
    caller BLOB,
    -- The four times are in milliseconds since 1970.
    opened_at INTEGER,
    written_at INTEGER,
    -- NULL while the workflow is paused, and in an empty journal.
    workflow TEXT,
    -- When the worker continues the workflow. NULL while it is parked or paused.
    due_at INTEGER,
    -- From when the alert for stuck journals counts. In a wait, this can be in the future.
    stuck_since INTEGER,
    PRIMARY KEY (namespace, key)
);
CREATE INDEX idempotency_records_expires_at ON idempotency_records (expires_at);
CREATE INDEX idempotency_records_journals
    ON idempotency_records (namespace, opened_at, key) WHERE journal_state <> 'empty';
CREATE INDEX idempotency_records_callers
    ON idempotency_records (namespace, caller) WHERE journal_state <> 'empty';
CREATE INDEX idempotency_records_due
    ON idempotency_records (namespace, workflow, due_at, key) WHERE due_at IS NOT NULL;
-- The lists of parked or paused journals, and of journals in doubt. Their queries use the same
-- spelling with `IS TRUE`, so that the planner cannot choose the index of all open journals.
CREATE INDEX idempotency_records_stopped
    ON idempotency_records (namespace, CAST(workflow IS NULL AS integer), opened_at, key)
    WHERE (journal_state <> 'empty' AND due_at IS NULL) IS TRUE;
CREATE INDEX idempotency_records_in_doubt
    ON idempotency_records (namespace, opened_at, key)
    WHERE (journal_state IN ('in_doubt', 'crashing')) IS TRUE;

-- The name of this column is the version of the table. Its value is always NULL.
ALTER TABLE idempotency_records ADD COLUMN store_version_1 INTEGER;
