-- @reads_only
-- Read entries. KEYS queue, then the reminders of a grain, once per entry
-- ARGV per entry: field, member, the scheduled time at which it was found, or '' for any
-- Returns for each the entry; false if it no longer exists; or 0 if it has been moved since it was found.
local entries = {}
for i = 1, #KEYS - 1 do
  local field, member, at_us = ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i]
  local entry = redis.call('HGET', KEYS[i + 1], field)
  local is_moved = entry and at_us ~= '' and tonumber(redis.call('ZSCORE', KEYS[1], member) or -1) ~= tonumber(at_us)
  entries[i] = is_moved and 0 or entry
end
return entries
