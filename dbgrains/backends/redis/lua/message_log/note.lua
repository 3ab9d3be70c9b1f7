-- Record whether a topic is active. KEYS: the active topics. ARGV: 1 or 0, the topic.
return redis.call(ARGV[1] == '1' and 'SADD' or 'SREM', KEYS[1], ARGV[2])
