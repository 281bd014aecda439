DELETE FROM outbox_messages
WHERE leased_by = $1 AND id = ANY (ARRAY (SELECT json_array_elements_text($2::json)::bigint))
