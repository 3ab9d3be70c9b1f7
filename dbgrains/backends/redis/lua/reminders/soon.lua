-- @reads_only
-- Find the queues with an entry that is due, or will be within `horizon`. KEYS queues   ARGV horizon
-- Returns {now, the number of such entries for each queue}.
-- @include _entry.lua
local answer, latest = { now }, dec(now + int(ARGV[1]))
for i = 1, #KEYS do
  answer[i + 1] = redis.call('ZCOUNT', KEYS[i], '-inf', latest)
end
return answer
