-- Returns the members of an index that are due.
-- KEYS: the index. ARGV: the start of the range, the prefix of its members, and their number.
local time = redis.call('TIME')
local last = string.format('(%s %015d!', ARGV[2], time[1] * 1000 + math.floor(time[2] / 1000))
return redis.call('ZRANGE', KEYS[1], ARGV[1], last, 'BYLEX', 'LIMIT', 0, ARGV[3])
