-- Writes a batch. $2 is a JSON array of `BatchWrite`, with each key at most once. A write inserts its
-- row, or replaces the entry that it expects. Returns a row for each write that it has done.
INSERT INTO idempotency_records
    (namespace, key, token, fingerprint, leased_until, expires_at, record, lease,
        journal, journal_state, caller, opened_at, written_at, workflow, due_at, stuck_since)
SELECT
    $1, unhex(value ->> 'key'), unhex(value ->> 'token'), unhex(value ->> 'fingerprint'),
    now + (value ->> 'lease'),
    now + (value ->> 'lifetime'),
    unhex(value ->> 'record'), value ->> 'lease',
    unhex(value ->> 'journal'), value ->> 'journal_state', unhex(value ->> 'caller'),
    CASE WHEN value ->> 'journal_state' IS NOT NULL THEN coalesce(value ->> 'opened_at', now) END,
    CASE WHEN value ->> 'journal_state' IS NOT NULL THEN now END,
    value ->> 'workflow', now + (value ->> 'due_in'),
    CASE WHEN value ->> 'journal_state' IS NOT NULL THEN coalesce(value ->> 'stuck_since', now) END
FROM json_each($2), (SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER) AS now)
WHERE coalesce(
    (
        SELECT expires_at > now
            AND token IS unhex(value ->> 'expected_token')
            AND value ->> 'expected_kind' IS CASE
                WHEN journal IS NOT NULL THEN 'journal'
                WHEN record IS NOT NULL THEN 'record'
                ELSE 'claim'
            END
        FROM idempotency_records AS stored
        WHERE namespace = $1 AND stored.key = unhex(value ->> 'key')
    ),
    value ->> 'may_insert'
)
ON CONFLICT (namespace, key) DO UPDATE SET
    token = excluded.token,
    fingerprint = excluded.fingerprint,
    leased_until = excluded.leased_until,
    expires_at = excluded.expires_at,
    record = excluded.record,
    lease = excluded.lease,
    journal = excluded.journal,
    journal_state = excluded.journal_state,
    caller = excluded.caller,
    opened_at = excluded.opened_at,
    written_at = excluded.written_at,
    workflow = excluded.workflow,
    due_at = excluded.due_at,
    stuck_since = excluded.stuck_since,
    replaced_token = excluded.token
RETURNING true AS is_written, replaced_token AS token, key,
    CAST(unixepoch('subsec') * 1000 AS INTEGER) AS read_at
