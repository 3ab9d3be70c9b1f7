-- Atomically delete a grain's stored data, if the writer still owns the record.
-- Outbox calls are kept if they are due and have not failed permanently.
-- KEYS A S R Q F X, E O for each map
-- ARGV member token version id; reminders to write afterwards, as in `write`; 1 to keep the other reminders; 1 to keep
-- the first map, and then the values and the entries of that map to write afterwards, both as for S in `write`
-- A marker in the record fences further writes by this activation. Returns the same as `write`, with version 0.
-- An empty member stands for an activation that has released the record, and so needs no marker.
local function forget(own_keys, own_args)
  begin_write(own_keys, own_args)
  local is_released = args[1] == ''
  local version, answer = check_writer(is_released)
  if not version then
    return answer
  end
  if not read_reminders() then
    return { 'OUTDATED', version }
  end

  local keeps_reminders, keeps_map = take() == '1', take() == '1'

  local grain = string.match(keys[3], '}:R:(.*)$')
  local reminders = keeps_reminders and {} or redis.call('HGETALL', keys[3])
  for i = 1, #reminders, 2 do
    local member = grain .. '|' .. reminders[i]
    local due_us, plan = string.match(reminders[i + 1], '^%d+\n(%-?%d+)\n([^\n]*)')
    local is_due_call = plan and int(due_us) <= now and string.find(plan, '"call":{', 1, true)
    if not (is_due_call and redis.call('ZSCORE', keys[4], member)) then
      remove(keys[3], keys[4], keys[5], reminders[i], member)
    end
  end
  local fields = redis.call('HKEYS', keys[2])
  for i = 1, #fields do
    if string.sub(fields[i], 1, 1) == '#' then
      index_value(keys[2], keys[6], string.sub(fields[i], 2), false)
    end
  end
  redis.call('DEL', keys[2])
  for map = keeps_map and 9 or 7, #keys do
    redis.call('UNLINK', keys[map])
  end
  if keeps_map then
    local first, count = list(2)
    list(1) -- the removed values are gone already
    put_values(first, count)
    change_entries(keys[7], keys[8])
    local maps = redis.call('EXISTS', keys[7]) == 1 and name_of_map(keys[7]) .. ' ' or ''
    redis.call('HSET', keys[2], 'V', dec(version + 1), 't', token, 'w', id, 'm', maps)
  end
  if not is_released then
    redis.call('HSET', keys[1], 'g', note_of(id))
  end
  write_reminders()
  return { 'OK', 0 }
end
