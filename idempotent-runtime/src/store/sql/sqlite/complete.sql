-- Adds the record to a claim, in the transaction that has written the claim. In any other
-- transaction this fails, because the savepoint is missing. The retention counts from the claim.
RELEASE idempotent;
UPDATE idempotency_records SET record = $4
WHERE namespace = $1 AND key = $2 AND token = $3
