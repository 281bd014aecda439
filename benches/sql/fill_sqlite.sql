-- Inserts $1 records that have expired.
WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < $1)
INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, record)
SELECT 'bench', randomblob(32), randomblob(16), randomblob(33), n, zeroblob(250)
FROM numbers
