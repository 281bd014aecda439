-- A claim that lasts longer than its lease was written before the clock was set back: its lease
-- starts again now.
--
-- An earlier version of this library does not write `lease` and `replaced_token`. If it replaces an
-- expired row, the old values stay in both columns. This statement does not change such a claim.
UPDATE "idempotency_records"
SET leased_until = CAST(unixepoch('subsec') * 1000 AS INTEGER) + lease,
    expires_at = CAST(unixepoch('subsec') * 1000 AS INTEGER) + lease + (expires_at - leased_until)
WHERE namespace = $1 AND key = $2 AND record IS NULL AND replaced_token = token
    AND leased_until > CAST(unixepoch('subsec') * 1000 AS INTEGER) + lease
