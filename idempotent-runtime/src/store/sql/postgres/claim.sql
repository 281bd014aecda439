-- Claims a new key for a handler with `transaction`. Writes nothing if the key has a row, or if
-- another transaction holds its lock. Then `put.sql` follows, with the same values. `put.sql` alone
-- would be enough, but takes a third longer for a new key.
--
-- An insert would wait for an open transaction that changes the row, so the statement first looks
-- for a row. A serializable transaction skips this read: its predicate lock would cover an index
-- page or the whole table, so different keys would conflict. `ON CONFLICT` takes no such lock.
INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, replaced_token)
SELECT $1, $2, $3, $4, statement_timestamp() + make_interval(secs => $6), $3
WHERE CASE
    WHEN current_setting('transaction_isolation') = 'serializable'
        OR NOT EXISTS (SELECT FROM idempotency_records WHERE namespace = $1 AND key = $2)
    THEN pg_try_advisory_xact_lock(hashtextextended($1, $8))
END
ON CONFLICT DO NOTHING
