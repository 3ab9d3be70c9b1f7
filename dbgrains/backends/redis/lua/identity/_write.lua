-- Atomically write a grain's state, if the writer still owns the record. `check_writer` does the fencing.
-- KEYS A S, R Q F if reminders are changed, E O for each map, X if indexes are changed
-- ARGV member token version id, then the parts for the reminders, for S, for each map and for X:
--   R     number of reminders; for each those of `_writer.lua`
--   S     number of values, name and payload of each; number of removed ones, name of each
--   map   1 to remove all entries first; the key before which old ones are dropped, or ''; then as for S
--   X     as for S: index names and the grain's values in them
-- Returns {OK, version}, {FENCED, owner}, {CONFLICT, version}, or {OUTDATED, version} if a reminder's version differs.
local function write(own_keys, own_args)
  begin_write(own_keys, own_args)
  local version, maps, has_old_version = check_writer()
  if not version then
    return maps
  end
  local first, count = list(2)
  local gone, gone_count = list(1)

  local first_map = 3
  if last_reminder >= reminder then
    first_map = 6
    if not read_reminders() then
      return { 'OUTDATED', version }
    end
    write_reminders()
  end

  local known_maps = maps
  local entries = (#keys - first_map) % 2 == 0 and keys[#keys] -- maps have two keys each
  for map = first_map, #keys - 1, 2 do
    local values, order = keys[map], keys[map + 1]
    local clears, before = take(), take()
    if clears == '1' then
      redis.call('UNLINK', values, order)
    end
    local kept_count = int(args[at])
    local left = before == '' and 0 or kept_count + 1000 -- trim more than is added, so a backlog shrinks
    while left > 0 do
      local old = redis.call('ZRANGEBYLEX', order, '-', '(' .. before, 'LIMIT', 0, math.min(left, 1000))
      if #old == 0 then
        break
      end
      redis.call('HDEL', values, unpack(old))
      redis.call('ZREM', order, unpack(old))
      left = left - #old
    end
    change_entries(values, order)
    local name = name_of_map(values)
    if kept_count > 0 and not string.find(' ' .. maps, ' ' .. name .. ' ', 1, true) then
      maps = maps .. name .. ' '
    end
  end

  for i = gone, gone + gone_count - 1 do
    redis.call('HDEL', keys[2], args[i] == '' and 'd' or '=' .. args[i])
  end
  put_values(first, count)
  if maps ~= known_maps then
    redis.call('HSET', keys[2], 'm', maps)
  end
  if has_old_version then
    redis.call('HDEL', keys[2], 'v', 'x') -- 'V' and 'w' say the same from now on: see _index.lua
  end
  if entries then
    change_indexes(keys[2], entries, args, at)
  end
  redis.call('HSET', keys[2], 'V', string.format('%.0f', version + 1), 't', token, 'w', id)
  return { 'OK', version + 1 }
end
