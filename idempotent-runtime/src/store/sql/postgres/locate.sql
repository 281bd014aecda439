-- The schema of the table $1, and the role of this connection. The role is `none` unless the
-- connection has changed it.
SELECT relnamespace::regnamespace::text, current_setting('role')
FROM pg_class
WHERE oid = $1::regclass
