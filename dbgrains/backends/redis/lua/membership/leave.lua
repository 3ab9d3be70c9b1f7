-- Remove the row of a member that leaves. KEYS M R   ARGV member   Returns 1 when there was one.
-- @include _members.lua
local is_whole = not lacks_a_host(redis.call('HGET', KEYS[1], 'list') or '', read_rows())
local removed = redis.call('HDEL', KEYS[2], ARGV[1])
if removed == 1 and is_whole then -- otherwise the next renewal must detect the missing row
  number_list(read_rows())
end
return removed
