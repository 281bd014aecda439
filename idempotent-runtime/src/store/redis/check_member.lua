-- Returns 1 if a member of the index belongs to the stored entry. Otherwise removes the member, and
-- returns 0, or -1 if the journal was evicted or deleted by hand. Follows `index_members.lua`.
-- KEYS: the key, and its index. ARGV: the member.
local stored = redis.call('GET', KEYS[1]) or ''
-- A newer format has members that this script cannot compute. The newer worker needs them.
if string.find(stored, '^IDP[^1]') then return 1 end
for _, member in ipairs(index_members(stored)) do
  if member == ARGV[1] then return 1 end
end
if redis.call('ZREM', KEYS[2], ARGV[1]) == 1 and stored == '' then return -1 end
return 0
