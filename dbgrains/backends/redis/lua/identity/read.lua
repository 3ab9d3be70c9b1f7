-- @reads_only
-- Read entries of a map. KEYS E   ARGV key1 .. keyn
-- Returns {value1, .. valuen}, with false for a missing key. Stops early after a megabyte of values.
local found, size = {}, 0
for i = 1, #ARGV do
  found[i] = redis.call('HGET', KEYS[1], ARGV[i])
  size = size + #(found[i] or '')
  if size >= 1000000 then
    break
  end
end
return found
