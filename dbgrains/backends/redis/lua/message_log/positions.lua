-- @reads_only
--
-- Read the positions of a topic's subscribers. KEYS: the positions. Returns {field, position, ...}.
return redis.call('HGETALL', KEYS[1])
