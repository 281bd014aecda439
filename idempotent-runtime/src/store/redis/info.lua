-- Returns the reply to `INFO`.
-- KEYS: a key in the namespace, by which a proxy routes this script.
local info = redis.pcall('INFO')
-- In a script, a denial has the same code `ERR` as an unknown command, and its text depends on the
-- version. `acl_check_cmd` tells them apart, because it raises another `ERR` for an unknown command.
if type(info) == 'table' and info.err and not redis.acl_check_cmd('INFO') then
  return redis.error_reply('NOPERM this user has no permission to run INFO')
end
return info
