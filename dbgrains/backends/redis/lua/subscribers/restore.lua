-- Restore a lost subscriber list, over several calls if it is long.
-- KEYS[1] the list; ARGV: epoch, 'more' or 'last', then field and value of each.
-- Returns 'done', or 'fenced' when it was opened since.
--
-- The list stays marked as lost until the last call, so an interrupted restore is repeated in full.
-- @include ../identity/_full_memory.lua
local epoch = redis.call('HGET', KEYS[1], '@e')
if epoch and epoch ~= ARGV[1] then
  return 'fenced'
end
redis.call('HSET', KEYS[1], '@e', ARGV[1], '@r', '1')
for i = 3, #ARGV, 2 do
  redis.call('HSET', KEYS[1], ARGV[i], ARGV[i + 1])
end
if ARGV[2] == 'last' then
  redis.call('HDEL', KEYS[1], '@r')
end
return 'done'
