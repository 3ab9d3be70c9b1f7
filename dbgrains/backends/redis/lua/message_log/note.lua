-- Record whether a topic is active. KEYS: the active topics. ARGV: 1 or 0, the topic.
redis.call('SREM', KEYS[1], '') -- a topic must open on a full server: see ../identity/_full_memory.lua
return redis.call(ARGV[1] == '1' and 'SADD' or 'SREM', KEYS[1], ARGV[2])
