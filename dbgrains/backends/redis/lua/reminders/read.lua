-- @reads_only
-- Read entries. KEYS reminders of a grain, once per entry   ARGV field of each. Returns each entry, or false.
local entries = {}
for i = 1, #KEYS do
  entries[i] = redis.call('HGET', KEYS[i], ARGV[i])
end
return entries
