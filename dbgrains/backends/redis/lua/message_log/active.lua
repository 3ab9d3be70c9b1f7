-- @reads_only
--
-- Read a page of the active topics. KEYS: the active topics. ARGV: cursor. Returns {cursor, topic, topic, ...}.
local found = redis.call('SSCAN', KEYS[1], ARGV[1], 'COUNT', 1000)
local reply = { found[1] }
for i, topic in ipairs(found[2]) do
  reply[i + 1] = topic
end
return reply
