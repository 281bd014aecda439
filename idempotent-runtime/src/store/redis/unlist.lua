-- Removes a journal from the index if its entry is gone, for example because somebody has deleted
-- the key by hand.
-- KEYS: the key, and its index. ARGV: the member of the index that lists the journal.
-- Returns 1 if the journal was lost, and 0 if it has just been closed.
local opened, id, caller, stuck = string.match(ARGV[1], '^open (%d+) (%x+) (%S+) (%d+)')
local stored_opened = string.match(redis.call('GET', KEYS[1]) or '', '^IDP1J %x+ (%d+)')
if stored_opened == opened then return 0 end
if not stored_opened then
  redis.call('ZREM', KEYS[2], 'caller ' .. caller .. ' ' .. id,
    'waiting ' .. id, 'in_doubt ' .. id, 'crashing ' .. id, 'parked ' .. id, 'paused ' .. id)
end
if redis.call('ZREM', KEYS[2], ARGV[1]) == 0 then return 0 end
redis.call('ZREM', KEYS[2], 'stuck ' .. stuck .. ' ' .. id)
return 1
