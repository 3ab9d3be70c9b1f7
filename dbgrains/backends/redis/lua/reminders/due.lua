-- @reads_only
-- Find due reminders. Those scheduled for the current microsecond wait for the next page, because another one could
-- still be inserted before them.
-- KEYS queue   ARGV cursor time, the last member read at that time or '', count
-- Returns {now, next time or -1, member, time, member, time, ...}. The next time is set only on the last page.
-- Members with equal times are sorted by their bytes, so reading resumes after the last one, even if that is gone.
-- @include _entry.lua
local at, last, count = ARGV[1], ARGV[2], int(ARGV[3])

-- Lua's own comparison follows the server's locale.
local function is_after(member, other)
  for i = 1, math.min(#member, #other) do
    if member:byte(i) ~= other:byte(i) then
      return member:byte(i) > other:byte(i)
    end
  end
  return #member > #other
end

local skip = 0
if last ~= '' then
  local first, high = redis.call('ZCOUNT', KEYS[1], '-inf', '(' .. at), redis.call('ZCOUNT', KEYS[1], at, at)
  while skip < high do
    local middle = math.floor((skip + high) / 2)
    if is_after(redis.call('ZRANGE', KEYS[1], first + middle, first + middle)[1], last) then
      high = middle
    else
      skip = middle + 1
    end
  end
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
