-- Claims, renews and completes. Returns a row if the new entry was written, with the token of the
-- claim of another request if it has replaced one.
INSERT INTO "idempotency_records" AS stored
    (namespace, key, token, fingerprint, leased_until, expires_at, record, lease, replaced_token)
VALUES (
    $1, $2, $3, $4,
    CAST(unixepoch('subsec') * 1000 AS INTEGER) + $5,
    CAST(unixepoch('subsec') * 1000 AS INTEGER) + $6,
    $7, $5, $3
)
ON CONFLICT (namespace, key) DO UPDATE SET
    token = excluded.token,
    fingerprint = excluded.fingerprint,
    leased_until = excluded.leased_until,
    expires_at = excluded.expires_at,
    record = excluded.record,
    lease = excluded.lease,
    replaced_token = CASE
        WHEN stored.expires_at > CAST(unixepoch('subsec') * 1000 AS INTEGER) THEN stored.token
        ELSE excluded.token
    END
WHERE stored.expires_at <= CAST(unixepoch('subsec') * 1000 AS INTEGER)
    OR stored.record IS NULL AND ($7 IS NOT NULL OR stored.token = $3)
RETURNING true, NULLIF(replaced_token, token), NULL, NULL, NULL
