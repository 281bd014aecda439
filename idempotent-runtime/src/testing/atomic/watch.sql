-- Notes each write of the database with the id of its transaction. A rollback also removes the note.
-- The setting `idempotent.ignored` is an array of the tables that get no trigger.

-- A check that was killed has left its schema.
DROP SCHEMA IF EXISTS idempotent_check CASCADE;
CREATE SCHEMA idempotent_check;

-- `table_name` is NULL for a record.
CREATE TABLE idempotent_check.writes (transaction_id bigint NOT NULL, table_name text);

-- `SECURITY DEFINER`, because the handler may write with the role of a tenant.
CREATE FUNCTION idempotent_check.note() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog AS $$
BEGIN
    INSERT INTO idempotent_check.writes VALUES (txid_current(), TG_ARGV[0]);
    RETURN NULL;
END $$;

DO $$
DECLARE
    ignored regclass[] := current_setting('idempotent.ignored');
    watched regclass;
    -- Differs from `watched` for a partition.
    root regclass;
BEGIN
    FOR watched, root IN
        SELECT pg_class.oid, coalesce(pg_partition_root(pg_class.oid), pg_class.oid)
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE relkind IN ('r', 'p')
            AND nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'idempotent_check')
    LOOP
        CONTINUE WHEN root = ANY (ignored);
        -- The table of a store is recognized by its version column.
        IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = root AND attname = 'store_version_1') THEN
            -- A statement that finds no row in a test database may find one in production.
            EXECUTE format(
                'CREATE TRIGGER idempotent_check AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s
                FOR EACH STATEMENT EXECUTE FUNCTION idempotent_check.note(%L)', watched, root);
        -- A partition gets the row trigger of its parent.
        ELSIF watched = root THEN
            EXECUTE format(
                'CREATE TRIGGER idempotent_check AFTER INSERT OR UPDATE ON %s FOR EACH ROW
                WHEN (NEW.record IS NOT NULL) EXECUTE FUNCTION idempotent_check.note()', watched);
        END IF;
    END LOOP;
END $$
