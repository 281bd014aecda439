-- The role and the `search_path` of this connection, and the schema of the table $1. The role is
-- `none` unless the connection has changed it.
SELECT current_setting('role'), current_setting('search_path'), relnamespace::regnamespace::text
FROM pg_class
WHERE oid = $1::regclass
