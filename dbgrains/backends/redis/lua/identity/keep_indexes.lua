-- Mark a kind's indexes as incomplete unless they are in `versions`, which the caller maintains.
-- KEYS N   ARGV kind versions
local known = redis.call('HGETALL', KEYS[1])
for i = 1, #known, 2 do
  local kind = string.match(known[i], '^[^/]*')
  if kind == ARGV[1] and not string.find(ARGV[2], '~' .. known[i + 1], 1, true) then
    redis.call('HDEL', KEYS[1], known[i])
  end
end
