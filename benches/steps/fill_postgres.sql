INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, record)
SELECT $1, sha256(int8send(n)), int8send(n), int8send(n), now() + interval '1 day', int8send(n)
FROM generate_series(1, $2::bigint) n
