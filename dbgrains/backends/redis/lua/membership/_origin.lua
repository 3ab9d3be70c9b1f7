-- Tell the rows that were written to this running database from copied ones. In M, the first line of `origin` names a
-- server process and a database number, and each further line is a member that has renewed there.

-- Returns nil if the server hides its `run_id`, or reports a placeholder.
local function origin_of(process, database)
  return #process == 40 and string.find(process, '[^0]') and process .. '/' .. database or nil
end

-- The set of members that have renewed in `origin`.
local function renewed_in(origin)
  local members, lines = {}, string.gmatch(redis.call('HGET', KEYS[1], 'origin') or '', '[^\n]+')
  if origin and lines() == origin then
    for member in lines do
      members[member] = true
    end
  end
  return members
end

-- Call it after `history`, which has stored this server's process in `run`.
local function record_origin(member, rows, database)
  local origin = origin_of(string.match(redis.call('HGET', KEYS[1], 'run') or '', '%w*$'), database)
  local members = renewed_in(origin)
  if origin and not members[member] then
    local lines = { origin, member }
    for id in pairs(members) do
      if rows[id] then
        lines[#lines + 1] = id
      end
    end
    redis.call('HSET', KEYS[1], 'origin', table.concat(lines, '\n'))
  end
end
