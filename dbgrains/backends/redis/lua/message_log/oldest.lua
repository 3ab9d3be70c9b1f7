-- Prepare a topic's log for a sweep.
-- KEYS: the list of subscribers, the log, the positions, the indexed keys.
-- Returns {epoch, time in ms of the oldest batch}, or nothing if there are neither batches nor keys.
-- @include _persist.lua
local first = redis.call('XRANGE', KEYS[2], '-', '+', 'COUNT', 1)[1]
if not first and redis.call('EXISTS', KEYS[4]) == 0 then
  return {}
end
return { redis.call('HGET', KEYS[1], '@e') or '0', first and first[2][2] or '0' }
