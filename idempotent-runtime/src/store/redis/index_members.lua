-- Returns the members of the index that list `value`, an entry under KEYS[1].
local function index_members(value)
  local opened, written, stuck, state, caller, schedule =
    string.match(value, '^IDP1J %x+ (%d+) (%d+) (%d+) (%S+) (%S+) %S+ %S+ (%S+)')
  if not opened or state == 'empty' then return {} end
  local id = string.sub(KEYS[1], -64)
  local position = opened .. ' ' .. id
  local members = {
    table.concat({'open', position, caller, stuck}, ' '),
    'stuck ' .. stuck .. ' ' .. id,
    'caller ' .. caller .. ' ' .. id,
  }
  if state == 'waiting' then
    table.insert(members, 'waiting ' .. id)
  elseif state == 'in_doubt' or state == 'crashing' then
    table.insert(members, state .. ' ' .. position)
  end
  local workflow, due_in = string.match(schedule, '^(.+):(%d+)$')
  if workflow then
    table.insert(members, string.format('due %s %015d %s', workflow, written + due_in, id))
  else
    table.insert(members, (schedule == 'none' and 'paused ' or 'parked ') .. position)
  end
  return members
end
