-- reads only
-- Find reminders whose moment has passed. One that is written in this very microsecond comes with the next page: it
-- might stand before those that were read.
-- KEYS queue   ARGV first moment, the member with this moment that was read last or '', largest number
-- Answers {now, next moment or -1, member, moment, member, moment, ...}. The next moment is only told on the last page.
-- Members with one moment are in a fixed order, so the next ones follow the last one. If that one has left the moment,
-- all members that still have it are read again.
-- include _entry.lua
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
