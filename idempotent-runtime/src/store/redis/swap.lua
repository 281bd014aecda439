-- Replaces the entry under the key by another one with the same token. Returns nil if there is no
-- such entry.
-- KEYS: the key. ARGV: the new entry, and its lifetime in milliseconds.
local stored = redis.call('GET', KEYS[1])
-- The same claim is stored, so only its lifetime changes. A server that is full allows this, but
-- refuses `SET`.
if stored == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end
-- The token begins after the kind (5) and a space, and has 32 characters.
local is_own = stored and string.sub(stored, 7, 38) == string.sub(ARGV[1], 7, 38)
return is_own and redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
