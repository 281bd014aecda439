-- Counts the columns of the table $1 that have the name $2, or all columns if $2 is NULL.
SELECT count(*)
FROM pragma_table_info(trim($1, '"'))
WHERE $2 IS NULL OR name = $2
