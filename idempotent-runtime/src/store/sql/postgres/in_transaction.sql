-- Fails outside of a transaction. Inside a statement, SQL cannot ask whether a transaction is open. So
-- this looks for the traces of an earlier statement: the transaction has an id if it has written, and
-- otherwise it has a lock on a table that it has read.
--
-- The tables that the statement itself locks do not count: the catalog, and the table of the store
-- with its partitions, which are recognized by a column. Neither do predicate locks, which can outlast
-- their `SERIALIZABLE` transaction. The cast of the message raises the error.
SELECT CASE
    WHEN pg_current_xact_id_if_assigned() IS NOT NULL THEN 'true'
    WHEN EXISTS (
        SELECT FROM pg_locks
        WHERE pid = pg_backend_pid() AND mode <> 'SIReadLock' AND (
            SELECT relkind IN ('r', 'p') AND relnamespace <> 'pg_catalog'::regnamespace
                AND NOT EXISTS (
                    SELECT FROM pg_attribute WHERE attrelid = relation AND attname = 'replaced_token')
            FROM pg_class WHERE oid = relation)
    ) THEN 'true'
    ELSE 'execute the statement of prepare_record in your transaction, after your other statements'
END::boolean
