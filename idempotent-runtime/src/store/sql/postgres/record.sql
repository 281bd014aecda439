-- Follows `in_transaction.sql`. The application executes this in its own transaction, with a JSON
-- object as $1. It replaces the claim of the request with its record. If the key has any other
-- entry or none, the cast at the end raises an error, which aborts the transaction.
--
-- This is an upsert, because an `UPDATE` takes a predicate lock: see `claim.sql`. If the claim is
-- missing, the inserted row has no fingerprint.
--
-- The statement waits for the lock of `put.sql`, and the transaction keeps it. So the commands of the
-- store skip this key instead of waiting for its row. If the application then hangs, the idle timeout
-- frees the key.
written AS (
    INSERT INTO idempotency_records AS stored (namespace, key, token, fingerprint, expires_at, record)
    SELECT namespace, decode(key, 'hex'), decode(token, 'hex'), '',
        statement_timestamp() + lifetime * interval '1 ms', decode(record, 'hex')
    FROM json_to_record($1::text::json) AS new (
            namespace text, key text, lock bigint, token text, record text, lifetime bigint,
            idle_timeout text),
        pg_advisory_xact_lock(hashtextextended(namespace, lock)),
        set_config(
            'idle_in_transaction_session_timeout',
            coalesce(nullif(current_setting('idle_in_transaction_session_timeout'), '0'), idle_timeout),
            true)
    WHERE (SELECT is_open FROM in_transaction)
    ON CONFLICT (namespace, key) DO UPDATE SET
        record = excluded.record, expires_at = excluded.expires_at, lease = NULL, leased_until = NULL
    WHERE stored.token = excluded.token AND stored.record IS NULL AND stored.journal IS NULL
    RETURNING fingerprint
)
SELECT CASE
    WHEN EXISTS (SELECT FROM written WHERE fingerprint <> '') THEN 'true'
    ELSE 'this request has lost the claim of its idempotency key, or has already recorded a response'
END::boolean
