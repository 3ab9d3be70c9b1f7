-- @reads_only
-- Find states whose last writer did not maintain all of these indexes. KEYS S1..Sn   ARGV version1 .. versionn
-- Returns their positions in KEYS.
local found = {}
for i = 1, #KEYS do
  local stored = redis.call('HMGET', KEYS[i], 'w', 'v', 'x')
  local id = stored[2] == stored[3] and stored[1] or ''
  for j = 1, #ARGV do
    if not string.find(id, '~' .. ARGV[j], 1, true) then
      found[#found + 1] = i
      break
    end
  end
end
return found
