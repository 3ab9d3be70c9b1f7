-- Take over a topic's list of subscribers.
-- KEYS[1] the list. Returns {epoch, last sequence or '0', field, value, field, value, ...}.
--
-- The epoch is a fencing token. It follows the clock, so it increases even if the list was lost. The last sequence
-- number is consumed here, so an activation that takes over after a crash finds none.
local time = redis.call('TIME')
local now_ms = tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
local old = tonumber(redis.call('HGET', KEYS[1], '@e') or '0')
local epoch = string.format('%.0f', math.max(now_ms, old + 1))
local sequence = redis.call('HGET', KEYS[1], '@q') or '0'
redis.call('HDEL', KEYS[1], '@q', '@r')
redis.call('HSET', KEYS[1], '@e', epoch)
redis.call('PERSIST', KEYS[1])
local reply = { epoch, sequence }
local all = redis.call('HGETALL', KEYS[1])
for i = 1, #all, 2 do
  if string.sub(all[i], 1, 1) ~= '@' then
    reply[#reply + 1] = all[i]
    reply[#reply + 1] = all[i + 1]
  end
end
return reply
