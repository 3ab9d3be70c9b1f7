-- @reads_only
-- Find due reminders. Those scheduled for the current microsecond wait for the next page, because another one could
-- still be inserted before them.
-- KEYS queue   ARGV cursor time, the last member read at that time or '', count
-- Returns {now, next time or -1, member, time, member, time, ...}. The next time is set only on the last page.
-- Members with equal times have a fixed order, so reading resumes after the last one. If that member has been
-- rescheduled, all members with the cursor time are read again.
-- @include _entry.lua
local at, last, count = ARGV[1], ARGV[2], int(ARGV[3])
local skip = 0
if last ~= '' and int(redis.call('ZSCORE', KEYS[1], last) or -1) == int(at) then
  skip = redis.call('ZRANK', KEYS[1], last) + 1 - redis.call('ZCOUNT', KEYS[1], '-inf', '(' .. at)
end
local found = redis.call('ZRANGEBYSCORE', KEYS[1], at, '(' .. dec(now), 'WITHSCORES', 'LIMIT', skip, count)
local following = -1
if #found < 2 * count then
  local later = redis.call('ZRANGEBYSCORE', KEYS[1], dec(now), '+inf', 'WITHSCORES', 'LIMIT', 0, 1)
  following = later[2] and dec(int(later[2])) or -1
end
local answer = { now, following }
for i = 1, #found, 2 do
  answer[#answer + 1] = found[i]
  answer[#answer + 1] = dec(int(found[i + 1]))
end
return answer
