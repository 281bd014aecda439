-- Adds the record to a claim. Changes a row only in the transaction that has written the claim,
-- because only this transaction has its number in `xmin`.
--
-- The retention counts from the claim, so PostgreSQL does not have to update the index of
-- `expires_at`.
UPDATE "idempotency_records" SET record = $4
WHERE namespace = $1 AND key = $2 AND token = $3 AND xmin = pg_current_xact_id()::xid
