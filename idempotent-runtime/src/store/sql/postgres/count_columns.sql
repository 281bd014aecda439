-- Counts the columns of the table $1 that have the name $2, or all columns if $2 is NULL.
SELECT count(*)
FROM pg_attribute
WHERE attrelid = to_regclass($1) AND ($2 IS NULL OR attname = $2)
