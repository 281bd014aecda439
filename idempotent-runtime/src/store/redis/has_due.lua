-- For each index that exists: returns 1 if it lists a due journal of a workflow, or else 0.
-- KEYS: the indexes. ARGV: the name of the workflow.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local prefix = 'due ' .. ARGV[1] .. ' '
local all = {}
for _, index in ipairs(KEYS) do
  -- This finds a member in each index that exists, because `open` is sorted after `due`.
  local first = redis.call('ZRANGE', index, '(' .. prefix, '+', 'BYLEX', 'LIMIT', 0, 1)[1]
  if first and string.sub(first, 1, #prefix) ~= prefix then
    all[#all + 1] = 0
  elseif first then
    -- A damaged member counts as due, so that it hides no other.
    local due_at = string.match(first, '^(%d+) ', #prefix + 1)
    local is_later = due_at and #due_at == 15 and tonumber(due_at) > now
    all[#all + 1] = is_later and 0 or 1
  end
end
return all
