-- @reads_only
-- Read the next keys of a map in any order, without its sorted set. KEYS E O   ARGV cursor ('' to start) count
-- Returns {next cursor or '', key1, .. keyn}. Stops early after a megabyte of values, which HSCAN reads too.
-- Returns nil if the user may not run HSCAN or INFO, and the sorted set is complete, so that scan.lua can serve.
--
-- Each server process orders a hash differently, so after a failover its cursor would skip keys. A cursor therefore
-- names its process, and any other one starts again.
-- @include ../../client/_server.lua
local function without_cursor()
  if redis.call('HLEN', KEYS[1]) == redis.call('ZLEXCOUNT', KEYS[2], '-', '+') then
    return false
  end
  local all = redis.call('HKEYS', KEYS[1])
  table.insert(all, 1, '')
  return all
end

local process = ARGV[1] ~= '' and run_id()
if process == '?' then
  return without_cursor()
end
local cursor = process and string.match(ARGV[1], '^' .. process .. ' (%d+)$') or '0'
local found, size = { '' }, 0
repeat
  local page = redis.pcall('HSCAN', KEYS[1], cursor, 'COUNT', 32)
  if page.err then
    return without_cursor()
  end
  cursor = page[1]
  for i = 1, #page[2], 2 do
    found[#found + 1] = page[2][i]
    size = size + #page[2][i + 1]
  end
until cursor == '0' or #found > tonumber(ARGV[2]) or size >= 1000000

if cursor ~= '0' then
  process = process or run_id()
  if process == '?' then
    return without_cursor()
  end
  found[1] = process .. ' ' .. cursor
end
return found
