-- Fails if the user may not run a command that claims, records and journals need. Writes nothing.
-- Returns the name of a missing command without which the store works, but more slowly.
-- KEYS: a key in the namespace.
-- Some servers that are compatible with Redis lack `acl_check_cmd`.
if not rawget(redis, 'acl_check_cmd') then return end
local key = KEYS[1]
for _, command in ipairs({
  {'SET', key, ''}, {'GET', key}, {'PTTL', key}, {'PEXPIRE', key, '1'}, {'DEL', key},
  {'EVALSHA', '', '1', key}, {'TIME'}, {'ZADD', key, '0', ''}, {'ZREM', key, ''},
  {'ZRANGE', key, '0', '0'}, {'ZLEXCOUNT', key, '-', '+'}, {'GETRANGE', key, '0', '0'},
  {'STRLEN', key},
}) do
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(command))
  if not is_known then
    return redis.error_reply('ERR unknown command ' .. command[1] .. ': it is renamed or disabled')
  elseif not is_allowed then
    return redis.error_reply('NOPERM this user has no permission to run ' .. command[1])
  end
end
-- If `put.lua` cannot rename or remove a staged record, the store sends the record a second time.
for _, command in ipairs({{'RENAME', key, key}, {'UNLINK', key}}) do
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(command))
  if not (is_known and is_allowed) then return command[1] end
end
