-- Remove a reminder. KEYS reminders of the grain, queue, failed ones   ARGV field, member
-- Returns 1 if it existed, else 0.
-- @include _entry.lua
return remove(KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2])
