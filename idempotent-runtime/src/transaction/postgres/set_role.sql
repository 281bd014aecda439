-- Sets the role $1 until the end of the transaction. A new role also gets the `search_path` $2, so
-- that no function of a tenant's schema runs with the role of the service. Returns the previous
-- role, the previous `search_path`, and the new role.
WITH previous AS MATERIALIZED (
    SELECT pg_catalog.current_setting('role') AS role, pg_catalog.current_setting('search_path') AS path)
SELECT role, path, pg_catalog.set_config('role', $1, true) AS new_role,
    CASE WHEN role <> $1 THEN pg_catalog.set_config('search_path', $2, true) END
FROM previous
