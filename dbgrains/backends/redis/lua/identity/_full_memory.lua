-- Let this script write when the server is out of memory: it writes little, and leases or cleanup depend on it. Redis
-- rejects a script only if its first write can allocate, so start by deleting a field that does not exist.
redis.call('HDEL', KEYS[1], '')
