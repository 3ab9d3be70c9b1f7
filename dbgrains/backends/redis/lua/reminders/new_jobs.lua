-- Write new jobs of one shard, and put them in their queues.
-- KEYS per job: reminders of the grain, queue   ARGV per job: member, due or '+' and delay, plan and progress
-- Returns {now, for each job 1, or 0 if an entry has its name}. Such an entry is unchanged.
-- @include _entry.lua
local answer = { now }
for i = 1, #KEYS / 2 do
  local member, time = ARGV[3 * i - 2], ARGV[3 * i - 1]
  local due = time:sub(1, 1) == '+' and now + int(time) or int(time)
  local entry = dec(now) .. '\n' .. dec(due) .. '\n' .. ARGV[3 * i]
  local field = member:match('|([^|]*)$')
  answer[i + 1] = redis.call('HGET', KEYS[2 * i - 1], field) and 0 or 1
  if answer[i + 1] == 1 then
    redis.call('HSET', KEYS[2 * i - 1], field, entry)
    redis.call('ZADD', KEYS[2 * i], dec(math.max(due, now)), member)
  end
end
return answer
