-- Returns the entry under a key. Follows `find.lua`.
-- Only a master knows that a key is free, because a replica may lack the latest writes. So this
-- script deletes a missing key. That changes nothing, but a replica rejects it.
if not stored then redis.call('DEL', KEYS[1]) end
return found
