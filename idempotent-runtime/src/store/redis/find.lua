-- The beginning of each script that returns the entry under KEYS[1].
local stored = redis.call('GET', KEYS[1])
local found = {stored, redis.call('PTTL', KEYS[1])}
