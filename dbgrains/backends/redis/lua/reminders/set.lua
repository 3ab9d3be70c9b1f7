-- Write a reminder and put it in its queue.
-- KEYS reminders of the grain, queue, failed ones   ARGV field, member, plan, due or '', delay, keep (1 or 0), progress
-- Returns {now, stored entry}. With `keep`, a queued entry with the same plan is left unchanged.
-- @include _entry.lua
local field, member, plan = ARGV[1], ARGV[2], ARGV[3]
local stored = redis.call('HGET', KEYS[1], field)
if stored and string.match(stored, '^%d+\n%d+\n([^\n]*)\n') == plan then
  if ARGV[6] == '1' and redis.call('ZSCORE', KEYS[2], member) then
    return { now, stored }
  end
  redis.call('HDEL', KEYS[1], '') -- a full server may reschedule an entry: see ../identity/_full_memory.lua
end
local due = ARGV[4] ~= '' and int(ARGV[4]) or now + int(ARGV[5])
local entry = dec(next_version(stored)) .. '\n' .. dec(due) .. '\n' .. plan .. '\n' .. ARGV[7]
put(KEYS[1], KEYS[2], KEYS[3], field, member, entry, due)
return { now, entry }
