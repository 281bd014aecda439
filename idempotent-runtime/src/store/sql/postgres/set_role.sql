-- Sets the role $1 until the end of the transaction. Returns the previous role and the new role.
WITH previous AS MATERIALIZED (SELECT current_setting('role') AS name)
SELECT name, set_config('role', $1, true) FROM previous
