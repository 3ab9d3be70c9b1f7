-- @reads_only
--
-- Read the fields of some subscribers from a topic's list.
-- KEYS[1] the list; ARGV: fields. Returns the value of each, or nil.
return redis.call('HMGET', KEYS[1], unpack(ARGV))
