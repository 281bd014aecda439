-- Follows `in_transaction.sql`. The application executes this in its own transaction. It replaces the
-- claim of the request with its record. If the key has any other entry or none, the cast of a message
-- raises an error, which aborts the transaction.
--
-- This is an upsert, because an `UPDATE` takes a predicate lock: see `claim.sql`. If the claim is
-- missing, the inserted row has no fingerprint. Only a claim has a `lease`.
--
-- The statement waits for the lock of `put.sql`, and the transaction keeps it. So the commands of the
-- store skip this key instead of waiting for its row. If the application then hangs, the idle timeout
-- frees the key.
INSERT INTO idempotency_records AS stored (namespace, key, token, fingerprint, expires_at, record)
SELECT namespace, key, token, '', statement_timestamp() + lifetime, record
FROM (
    SELECT
        split_part($1::text, ' ', 1) AS namespace,
        decode(split_part($1::text, ' ', 2), 'hex') AS key,
        split_part($1::text, ' ', 3)::bigint AS lock,
        decode(split_part($1::text, ' ', 4), 'hex') AS token,
        split_part($1::text, ' ', 5)::bigint * interval '1 ms' AS lifetime,
        split_part($1::text, ' ', 6) AS idle_timeout,
        decode(split_part($1::text, ' ', 7), 'hex') AS record
) AS new
-- This condition is never false, so the statement either writes or fails.
WHERE (SELECT is_open FROM in_transaction) AND num_nonnulls(
    pg_advisory_xact_lock(hashtextextended(namespace, lock)),
    set_config(
        'idle_in_transaction_session_timeout',
        coalesce(nullif(current_setting('idle_in_transaction_session_timeout'), '0'), idle_timeout),
        true)
) >= 0
ON CONFLICT (namespace, key) DO UPDATE SET
    record = excluded.record, expires_at = excluded.expires_at, lease = NULL, leased_until = NULL
WHERE CASE
    WHEN stored.token = excluded.token AND stored.lease IS NOT NULL THEN 'true'
    ELSE 'this request has lost the claim of its idempotency key, or has already recorded a response'
END::boolean
RETURNING CASE
    WHEN fingerprint <> '' THEN 'true'
    ELSE 'this request has lost the claim of its idempotency key, or the store is in another database'
END::boolean
