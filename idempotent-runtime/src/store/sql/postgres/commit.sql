-- Fails if the handler has ended its transaction: the setting is then empty, so the cast fails.
SELECT coalesce(current_setting('idempotent.open', true), '')::bool;
-- `sqlx` does not know about this commit, and sends a rollback afterwards. `AND CHAIN` begins an
-- empty transaction for that rollback. Otherwise the server would log a warning.
COMMIT AND CHAIN
