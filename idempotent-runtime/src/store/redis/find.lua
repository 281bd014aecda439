-- The beginning of each script that returns the entry under KEYS[1]. `found` is the value with a
-- time in milliseconds: the current time for a journal, and otherwise the remaining lifetime.
-- Of a large record, `found` has only the first line and the size: see `transfer_limit.rs`.
local function now()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end
local size = redis.call('STRLEN', KEYS[1])
local first_line = size > 17 * 1024 and redis.call('GETRANGE', KEYS[1], 0, 106)
local is_large_record = first_line and string.sub(first_line, 1, 5) == 'IDP1C'
local stored = is_large_record and first_line or redis.call('GET', KEYS[1])
local is_journal = stored and string.sub(stored, 1, 5) == 'IDP1J'
local found = {stored, is_large_record and size or is_journal and now() or redis.call('PTTL', KEYS[1])}
