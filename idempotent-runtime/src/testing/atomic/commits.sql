-- Each committed transaction that has written a record or a watched table.
SELECT
    bool_or(table_name IS NULL) AS has_record,
    array_remove(array_agg(DISTINCT table_name), NULL) AS tables
FROM idempotent_check.writes
GROUP BY transaction_id
ORDER BY transaction_id
