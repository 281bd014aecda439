-- Passes the values of `outbox_insert.sql` and the role $7 to `insert_as_service.sql`.
SELECT
    set_config('idempotent.message', json_build_array($1, $2, $3, encode($4, 'hex'), $5, $6)::text, true) IS NULL,
    set_config('idempotent.service_role', $7, true),
    set_config('idempotent.handler_role', current_setting('role'), true)
