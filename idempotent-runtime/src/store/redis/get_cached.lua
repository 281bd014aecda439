-- Like `get.lua`, but returns only the value, and always the whole value.
local stored = redis.call('GET', KEYS[1])
if not stored then redis.call('DEL', KEYS[1]) end
return stored
