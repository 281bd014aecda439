-- What an hour leaves behind: each wait was due once, and 240,000 records have expired and were
-- purged. The times reach five minutes into the future, so that this work seems to go on while the
-- benchmark measures.
BEGIN;
UPDATE idempotency_records
SET due_at = 1000 * extract(epoch FROM now() + interval '5 minutes' - random() * interval '1 hour');
INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, record)
SELECT 'bench', int8send(n), '', '', now() - interval '55 minutes' + n * interval '15 ms',
    convert_to(repeat('x', 300), 'UTF8')
FROM generate_series(1, 240000::bigint) AS n;
COMMIT;

DELETE FROM idempotency_records WHERE record IS NOT NULL;
UPDATE idempotency_records SET due_at = 1000 * extract(epoch FROM now() + interval '1 day');
