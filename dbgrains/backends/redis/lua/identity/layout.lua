-- Store the cluster's key layout, unless it is already stored.
-- KEYS cfg   ARGV version shards created_by
-- Returns the stored {version, shards, created (seconds), created_by}.
if redis.call('EXISTS', KEYS[1]) == 0 then
  redis.call('HSET', KEYS[1], 'v', ARGV[1], 'shards', ARGV[2], 'created', redis.call('TIME')[1], 'by', ARGV[3])
end
return redis.call('HMGET', KEYS[1], 'v', 'shards', 'created', 'by')
