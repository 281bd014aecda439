-- Adds the record to a claim, and returns a row if it has done so. Writes only in the transaction
-- that has written the claim, because `idempotent.open` ends with that transaction.
--
-- This is an upsert, because an `UPDATE` takes a predicate lock: see `claim.sql`. If the claim is
-- missing, the inserted row has already expired.
--
-- The retention counts from the claim, so PostgreSQL does not have to update the index of
-- `expires_at`.
WITH written AS (
    INSERT INTO idempotency_records AS stored (namespace, key, token, fingerprint, expires_at)
    SELECT $1, $2, $3, '', 'epoch'
    WHERE current_setting('idempotent.open', true) = 'yes'
    ON CONFLICT (namespace, key) DO UPDATE SET record = $4 WHERE stored.token = $3
    RETURNING expires_at
)
SELECT true FROM written WHERE expires_at > 'epoch'
