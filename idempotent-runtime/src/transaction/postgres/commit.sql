-- `sqlx` does not know about this commit, and sends a rollback afterwards. `AND CHAIN` begins an
-- empty transaction for that rollback. Otherwise the server would log a warning.
COMMIT AND CHAIN
