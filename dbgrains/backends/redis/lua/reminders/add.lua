-- Write an entry unless one with its name exists.
-- KEYS reminders of the grain, queue, failed ones   ARGV field, member, plan, due or '', delay, progress
-- Returns the entry as stored.
-- @include _entry.lua
local entry = redis.call('HGET', KEYS[1], ARGV[1])
if not entry then
  local due = ARGV[4] ~= '' and int(ARGV[4]) or now + int(ARGV[5])
  entry = dec(now) .. '\n' .. dec(due) .. '\n' .. ARGV[3] .. '\n' .. ARGV[6]
  put(KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2], entry, due)
end
return entry
