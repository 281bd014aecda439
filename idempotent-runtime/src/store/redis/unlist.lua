-- Removes a journal from the index if its entry is gone, for example because somebody has deleted
-- the key by hand.
-- KEYS: the key, and its index. ARGV: the member of the index that has the journal in a list.
-- Returns 1 if the journal was lost, and 0 if it has just been closed.
local opened, id = string.match(ARGV[1], '^%S+ (%d+) (%x+)')
local stored_opened = string.match(redis.call('GET', KEYS[1]) or '', '^IDP1J %x+ (%d+)')
if stored_opened == opened then return 0 end
local position = opened .. ' ' .. id
local members =
  {'in_doubt ' .. position, 'crashing ' .. position, 'parked ' .. position, 'paused ' .. position}
local open = redis.call('ZRANGE', KEYS[2], '(open ' .. position, '(open ' .. position .. '!', 'BYLEX')[1]
if open then
  local caller, stuck = string.match(open, '(%S+) (%d+)$')
  table.insert(members, open)
  table.insert(members, 'stuck ' .. stuck .. ' ' .. id)
  if not stored_opened then
    table.insert(members, 'caller ' .. caller .. ' ' .. id)
    table.insert(members, 'waiting ' .. id)
    -- The workflow and the due time were lost with the entry, so this member must be searched. The
    -- limit keeps the script short. The next list of due journals removes a member that is missed.
    for _, due in ipairs(redis.call('ZRANGE', KEYS[2], '(due ', '(due!', 'BYLEX', 'LIMIT', 0, 1000)) do
      if string.find(due, id, -#id, true) then table.insert(members, due) end
    end
  end
end
-- This must be the last command for the index, because it may empty it: see `swap.lua`.
redis.call('ZREM', KEYS[2], unpack(members))
return open and 1 or 0
