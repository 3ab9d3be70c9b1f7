-- @reads_only
--
-- Summarize a topic's log.
-- KEYS: the log, the positions. Returns {position of the first batch, its number of messages, position of the last
-- batch, its time in ms, size in bytes}. A log that has expired counts as an empty batch at its end; nothing if that is
-- unknown.
local first = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1]
if not first then
  local last = redis.call('HGET', KEYS[2], '@l')
  return last and { last, '0', last, '0', '0' } or {}
end
local last = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
return { first[1], first[2][4], last[1], last[2][2], redis.call('HGET', KEYS[2], '@b') or '0' }
