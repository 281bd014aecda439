-- Replaces the entry of the kind $16 with the token $17, and returns the time. The other values are
-- those of `put.sql`.
UPDATE idempotency_records SET
    token = $3,
    replaced_token = $3,
    fingerprint = $4,
    lease = $5,
    leased_until = CAST(unixepoch('subsec') * 1000 AS INTEGER) + $5,
    expires_at = CAST(unixepoch('subsec') * 1000 AS INTEGER) + $6,
    record = $7,
    journal = $9,
    journal_state = $10,
    caller = $11,
    opened_at = CASE WHEN $9 IS NOT NULL
        THEN coalesce($12, CAST(unixepoch('subsec') * 1000 AS INTEGER)) END,
    written_at = CASE WHEN $9 IS NOT NULL
        THEN CAST(unixepoch('subsec') * 1000 AS INTEGER) END,
    workflow = $13,
    due_at = CAST(unixepoch('subsec') * 1000 AS INTEGER) + $14,
    stuck_since = CASE WHEN $9 IS NOT NULL
        THEN coalesce($15, CAST(unixepoch('subsec') * 1000 AS INTEGER)) END
WHERE namespace = $1 AND key = $2 AND expires_at > CAST(unixepoch('subsec') * 1000 AS INTEGER)
    AND token = $17
    AND $16 = CASE
        WHEN journal IS NOT NULL THEN 'journal'
        WHEN record IS NOT NULL THEN 'record'
        ELSE 'claim'
    END
RETURNING CAST(unixepoch('subsec') * 1000 AS INTEGER)
