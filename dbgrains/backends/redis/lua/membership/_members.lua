-- The members of one cluster. KEYS[1] is the list's metadata (M), KEYS[2] its rows (R):
-- member id -> "ends|address|data". Times are microseconds on this server's clock.

local function int(text)
  return tonumber(text) or 0
end

local function dec(number)
  return string.format('%.0f', number)
end

local clock = redis.call('TIME')
local now = int(clock[1]) * 1000000 + int(clock[2])

local function read_rows()
  local rows, all = {}, redis.call('HGETALL', KEYS[2])
  for i = 1, #all, 2 do
    local ends, address, data = string.match(all[i + 1], '^(%d+)|([^|]*)|(.*)$')
    rows[all[i]] = { ends = int(ends), address = address or '', data = data or '' }
  end
  return rows
end

local function write_row(member, row)
  redis.call('HSET', KEYS[2], member, dec(row.ends) .. '|' .. row.address .. '|' .. row.data)
end

-- Serialize the live rows in sorted order, for comparison with the stored list.
local function written_out(rows)
  local live = {}
  for member, row in pairs(rows) do
    if row.ends > now then
      live[#live + 1] = member .. '|' .. row.data
    end
  end
  table.sort(live)
  return table.concat(live, '\n')
end

-- True if a member in `list` that may have grains (it hosts kinds, or is draining) has no row. Leaving and expiry also
-- update `list`, so the row was deleted externally and its member may still be running.
local function lacks_a_host(list, rows)
  for member, data in string.gmatch(list, '([^|\n]+)|([^\n]*)') do
    if
      not rows[member] and (string.find(data, '"kinds":["', 1, true) or string.find(data, '"withdrawn":true', 1, true))
    then
      return true
    end
  end
  return false
end

-- Return the view number of the current list. A changed list gets the time in milliseconds, or the last number plus one
-- if that is higher.
local function number_list(rows)
  local past, present = redis.call('HMGET', KEYS[1], 'view', 'list'), written_out(rows)
  local number = int(past[1])
  if present ~= past[2] then
    number = math.max(number + 1, math.floor(now / 1000))
    redis.call('HSET', KEYS[1], 'view', dec(number), 'list', present)
  end
  return number
end

-- A new generation may lack members that have not re-registered yet. It opens, and gets a number, one ttl after the
-- time in its generation, or later if no member could renew in that time.
local function opening(generation, ttl)
  return math.max(int(generation) + ttl, int(redis.call('HGET', KEYS[1], 'opens')))
end

local function is_open(generation, ttl)
  return now >= opening(generation, ttl)
end

-- Returns {code, generation, number, id1, data1, ...} for the unexpired rows.
local function answer(code, generation, number, rows)
  local reply = { code, generation, dec(number) }
  for member, row in pairs(rows) do
    if row.ends > now then
      reply[#reply + 1] = member
      reply[#reply + 1] = row.data
    end
  end
  return reply
end
