-- Like `get.lua`, but returns only the first line of a journal's content. Follows `find.lua`.
if not stored then redis.call('DEL', KEYS[1]) end
local content = is_journal and string.find(stored, '\n', 1, true)
local rest = content and string.find(stored, '\n', content + 1, true)
if rest then found[1] = string.sub(stored, 1, rest - 1) end
return found
