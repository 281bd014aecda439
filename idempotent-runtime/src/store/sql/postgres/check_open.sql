-- Fails without the mark that `begin.sql` has set, because an empty string is not a boolean.
SELECT coalesce(current_setting('idempotent.open', true), '')::bool
