-- Replaces or deletes the entry under a key, and updates the index of open journals. Follows
-- `find.lua` and `index_members.lua`. `../format.rs` and `journals.rs` describe the formats.
-- KEYS: the key, and its index.
-- ARGV: the expected kind and token (empty: no entry), the new value (empty: delete), and its
-- lifetime in milliseconds. Returns the time of the write, or nil and what is stored.
local expected, new, lifetime = ARGV[1], ARGV[2], ARGV[3]
if stored == '' or string.sub(stored or '', 1, 38) ~= expected then return {false, found} end

local time = now()
local head, opened, stuck, rest = string.match(new, '^(IDP1J %x+) (%S+) %S+ (%S+) ()')
if head then
  local written = string.format('%015d', time)
  if opened == 'now' then opened = written end
  if stuck == 'now' then stuck = written end
  new = table.concat({head, opened, written, stuck, string.sub(new, rest)}, ' ')
end

-- A full server rejects a script only at its first write, and never rejects `ZREM`. So it accepts
-- no new journal, but an open journal can always be finished.
for _, member in ipairs(index_members(stored or '')) do redis.call('ZREM', KEYS[2], member) end
local members = index_members(new)
for _, member in ipairs(members) do redis.call('ZADD', KEYS[2], 0, member) end
if new == '' then
  redis.call('DEL', KEYS[1])
elseif #members > 0 then
  redis.call('SET', KEYS[1], new)
else
  redis.call('SET', KEYS[1], new, 'PX', lifetime)
end
return {time, {false, 0}}
