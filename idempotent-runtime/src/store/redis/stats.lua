-- For each index that lists a journal: returns its counts, and the ages of its oldest and of its
-- longest stuck journal in milliseconds. The time of each command grows only with the logarithm of
-- the size of the index.
-- KEYS: the indexes.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local all = {}
for _, index in ipairs(KEYS) do
  local counts, ages = {}, {}
  for i, prefix in ipairs({'open', 'waiting', 'in_doubt', 'crashing', 'parked', 'paused'}) do
    counts[i] = redis.call('ZLEXCOUNT', index, '(' .. prefix .. ' ', '(' .. prefix .. '!')
  end
  for i, prefix in ipairs({'open', 'stuck'}) do
    local first = redis.call('ZRANGE', index, '(' .. prefix .. ' ', '(' .. prefix .. '!', 'BYLEX', 'LIMIT', 0, 1)
    ages[i] = now - (string.match(first[1] or '', '^%a+ (%d+)') or now)
  end
  if counts[1] > 0 then all[#all + 1] = {counts, ages} end
end
return all
