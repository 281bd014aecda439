UPDATE outbox_messages
SET waiting_since = clock_timestamp(), due_at = clock_timestamp() + make_interval(secs => $3)
WHERE leased_by = $1 AND id = ANY (ARRAY (SELECT json_array_elements_text($2::json)::bigint))
