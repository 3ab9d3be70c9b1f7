-- Compare and swap the mark that says which database holds a cluster's data.
-- KEYS cfg   ARGV expected new
-- Returns the mark after the call. A missing mark is ''.
-- A lost layout is not recreated, because a layout with only this field would be invalid.
-- @include _full_memory.lua
local mark = redis.call('HGET', KEYS[1], 'data') or ''
if mark ~= ARGV[1] or redis.call('EXISTS', KEYS[1]) == 0 then
  return mark
end
redis.call('HSET', KEYS[1], 'data', ARGV[2])
return ARGV[2]
