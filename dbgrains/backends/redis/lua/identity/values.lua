-- @reads_only
-- Read some fields of several states. KEYS S1..Sn   ARGV field1 .. fieldn
-- Returns the fields of each state in one flat list.
local found = {}
for i = 1, #KEYS do
  local fields = redis.call('HMGET', KEYS[i], unpack(ARGV))
  for j = 1, #ARGV do
    found[#found + 1] = fields[j]
  end
end
return found
