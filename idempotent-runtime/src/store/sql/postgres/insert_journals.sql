-- Adds journals with random keys, at the end of a handler's transaction. $2 is a JSON array of
-- `BatchWrite`. Unlike `batch.sql`, this reads nothing and takes no advisory lock: a read would make
-- serializable transactions conflict, and a lock for each key could fill the server's lock table.
INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at,
    journal, journal_state, opened_at, written_at, workflow, due_at, stuck_since)
SELECT
    $1, decode(key, 'hex'), decode(token, 'hex'), decode(fingerprint, 'hex'),
    statement_timestamp() + lifetime * interval '1 ms',
    decode(journal, 'hex'), journal_state, now, now, workflow, now + due_in, now
FROM json_to_recordset($2::json) AS new (
        key text, token text, fingerprint text, lifetime bigint, journal text, journal_state text,
        workflow text, due_in bigint),
    (SELECT FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint) AS clock (now)
