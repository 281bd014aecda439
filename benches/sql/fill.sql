-- Inserts $1 records that expire after the interval $2.
INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, record)
SELECT 'bench',
       sha256(int8send($1) || int8send(n)),
       decode(md5(n::text), 'hex'),
       '\x01'::bytea || sha256(int8send(n)),
       now() + $2::interval,
       'IDP1C'::bytea
FROM generate_series(1, $1::bigint) n
