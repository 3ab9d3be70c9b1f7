-- The end of an expired log only shows its subscribers what they have missed. Delete it if there are none.
-- KEYS: the list of subscribers, the log, the positions.
if redis.call('EXISTS', KEYS[2]) == 0 then
  redis.call('HDEL', KEYS[3], '@b')
  if redis.call('HLEN', KEYS[3]) == 1 then
    redis.call('HDEL', KEYS[3], '@l')
  end
end
