-- @reads_only
-- Read entries of a map in the order of their keys. KEYS E O   ARGV first ('' for the smallest) until ('' for none)
-- count backwards (1 or 0). Returns {key1, value1, .. keyn, valuen}. Stops early after a megabyte of values.
local low = ARGV[1] == '' and '-' or '[' .. ARGV[1]
local high = ARGV[2] == '' and '+' or '(' .. ARGV[2]
local keys
if ARGV[4] == '1' then
  keys = redis.call('ZREVRANGEBYLEX', KEYS[2], high, low, 'LIMIT', 0, ARGV[3])
else
  keys = redis.call('ZRANGEBYLEX', KEYS[2], low, high, 'LIMIT', 0, ARGV[3])
end
local found, size = {}, 0
for i = 1, #keys do
  local value = redis.call('HGET', KEYS[1], keys[i])
  found[2 * i - 1], found[2 * i] = keys[i], value
  size = size + #(value or '')
  if size >= 1000000 then
    break
  end
end
return found
