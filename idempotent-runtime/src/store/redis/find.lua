-- The beginning of each script that returns the entry under KEYS[1]. `found` is the value with a
-- time in milliseconds: the current time for a journal, and otherwise the remaining lifetime.
local function now()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end
local stored = redis.call('GET', KEYS[1])
local is_journal = stored and string.sub(stored, 1, 5) == 'IDP1J'
local found = {stored, is_journal and now() or redis.call('PTTL', KEYS[1])}
