-- A claim that lasts longer than its lease was written before the clock was set back: its lease
-- starts again now.
UPDATE idempotency_records
SET leased_until = CAST(unixepoch('subsec') * 1000 AS INTEGER) + lease,
    expires_at = CAST(unixepoch('subsec') * 1000 AS INTEGER) + lease + (expires_at - leased_until)
WHERE namespace = $1 AND key = $2 AND record IS NULL
    AND leased_until > CAST(unixepoch('subsec') * 1000 AS INTEGER) + lease
