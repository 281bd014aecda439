-- Deletes the entry of the kind $3 with the token $4, and returns the time.
DELETE FROM idempotency_records
WHERE namespace = $1 AND key = $2 AND expires_at > CAST(unixepoch('subsec') * 1000 AS INTEGER)
    AND token = $4
    AND $3 = CASE
        WHEN journal IS NOT NULL THEN 'journal'
        WHEN record IS NOT NULL THEN 'record'
        ELSE 'claim'
    END
RETURNING CAST(unixepoch('subsec') * 1000 AS INTEGER)
