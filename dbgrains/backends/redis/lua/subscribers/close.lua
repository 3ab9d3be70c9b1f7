-- Store the last sequence number of a topic that was deactivated gracefully.
-- KEYS[1] the list; ARGV: epoch, last sequence, how long a list without subscribers is kept in ms.
--
-- An empty list expires instead of being deleted, so the next epoch is higher even if the clock steps back a little.
-- @include ../identity/_full_memory.lua
if redis.call('HGET', KEYS[1], '@e') ~= ARGV[1] then
  return 'fenced'
end
redis.call('HSET', KEYS[1], '@q', ARGV[2])
if redis.call('HLEN', KEYS[1]) == 2 then
  redis.call('PEXPIRE', KEYS[1], ARGV[3])
end
return 'done'
