-- The lock lets only one replica at a time create a table.
BEGIN;
SET LOCAL client_min_messages = warning;
SELECT pg_advisory_xact_lock(hashtextextended('idempotency_records', 0))
