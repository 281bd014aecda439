-- Follows `find.sql` as `found`, and a statement that writes as `written`. Returns the entry that was
-- stored before, and a second row if the statement has written.
SELECT * FROM found
UNION ALL
SELECT
    true AS is_written,
    other_token AS token,
    $2 AS key,
    NULL AS fingerprint,
    NULL AS lease_left,
    NULL AS record,
    NULL AS journal,
    NULL AS journal_state,
    NULL AS caller,
    NULL AS opened_at,
    NULL AS written_at,
    NULL AS workflow,
    NULL AS due_in,
    NULL AS stuck_since,
    FLOOR(EXTRACT(EPOCH FROM statement_timestamp()) * 1000)::bigint AS read_at
FROM written
