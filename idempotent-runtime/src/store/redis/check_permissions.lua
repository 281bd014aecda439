-- Fails if the user may not run a command that claims and records need. Writes nothing.
-- KEYS: a key in the namespace.
-- Some servers that are compatible with Redis lack `acl_check_cmd`.
if not rawget(redis, 'acl_check_cmd') then return end
local key = KEYS[1]
for _, command in ipairs({
  {'SET', key, '', 'GET'}, {'GET', key}, {'PTTL', key}, {'PEXPIRE', key, '1'}, {'DEL', key},
  {'EVALSHA', '', '1', key},
}) do
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(command))
  if not (is_known and is_allowed) then
    return redis.error_reply('NOPERM this user has no permission to run ' .. command[1])
  end
end
