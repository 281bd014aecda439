-- Replaces the entry of the kind $16 with the token $17, and returns the time. The other values are
-- those of `put.sql`. Takes the lock of `put.sql`, so that it never waits for an open transaction.
--
-- This is an upsert, because an `UPDATE` takes a predicate lock: see `claim.sql`. If the key has no
-- row, the inserted row has already expired, and the statement returns zero.
INSERT INTO idempotency_records AS stored (namespace, key, token, fingerprint, expires_at)
SELECT $1, $2, $3, $4, 'epoch'
WHERE pg_try_advisory_xact_lock(hashtextextended($1, $8))
ON CONFLICT (namespace, key) DO UPDATE SET
    token = $3,
    replaced_token = $3,
    fingerprint = $4,
    lease = $5,
    leased_until = statement_timestamp() + make_interval(secs => $5),
    expires_at = statement_timestamp() + make_interval(secs => $6),
    record = $7,
    journal = $9,
    journal_state = $10,
    caller = $11,
    opened_at = CASE WHEN $9 IS NOT NULL
        THEN coalesce($12, FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint) END,
    written_at = CASE WHEN $9 IS NOT NULL
        THEN FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint END,
    workflow = $13,
    due_at = FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint + $14,
    stuck_since = CASE WHEN $9 IS NOT NULL
        THEN coalesce($15, FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint) END
WHERE stored.expires_at > statement_timestamp()
    AND stored.token = $17
    AND $16 = CASE
        WHEN stored.journal IS NOT NULL THEN 'journal'
        WHEN stored.record IS NOT NULL THEN 'record'
        ELSE 'claim'
    END
RETURNING CASE WHEN expires_at > 'epoch'
    THEN FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint ELSE 0 END
