-- @reads_only
--
-- Find the last batch before a timestamp.
-- KEYS: the log. ARGV: the timestamp in ms. Returns the batch's position, or '0-0' if there is none.
-- @include _before.lua
return last_before(KEYS[1], tonumber(ARGV[1]))
