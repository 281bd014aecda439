WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < $2)
INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, record)
SELECT $1, randomblob(32), zeroblob(16), zeroblob(33), (unixepoch() + 86400) * 1000, x'00'
FROM numbers ORDER BY 2
