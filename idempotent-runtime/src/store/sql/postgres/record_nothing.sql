-- Follows `in_transaction.sql`, for a request without a key. It names no table, so the tests of an
-- application need no store unless they send a key. It rejects the value of `record.sql`.
SELECT CASE
    WHEN $1::text = '' THEN is_open::text
    ELSE 'execute the statement of this record, and not that of an earlier request'
END::boolean
FROM in_transaction
