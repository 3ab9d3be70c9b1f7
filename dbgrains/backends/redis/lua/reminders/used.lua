-- @reads_only
-- Find the non-empty queues. KEYS queues. Returns {now, 1 or 0 for each}.
-- @include _entry.lua
local answer = { now }
for i = 1, #KEYS do
  answer[i + 1] = redis.call('EXISTS', KEYS[i])
end
return answer
