-- Removes the entry under the key if it is a claim with this token.
-- KEYS: the key. ARGV: the token.
-- Follows `find.lua`, and returns what was stored before.
-- A claim is a line of 107 characters. It begins with its kind, a space and its token.
if stored and #stored == 107 and string.sub(stored, 1, 38) == 'IDP1P ' .. ARGV[1] then
  redis.call('DEL', KEYS[1])
end
return found
