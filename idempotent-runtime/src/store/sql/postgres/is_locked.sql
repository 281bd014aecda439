-- Counts the transactions that hold the lock of a key. This only reads `pg_locks`, because a try of
-- the lock would make a request with this key find it busy.
--
-- `pg_locks` shows the locks of all databases, and splits the 64 bits of a lock into two columns.
SELECT count(*)
FROM pg_locks
WHERE locktype = 'advisory' AND granted AND objsubid = 1
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND ((classid::bigint << 32) | objid::bigint) = hashtextextended($1, $2)
