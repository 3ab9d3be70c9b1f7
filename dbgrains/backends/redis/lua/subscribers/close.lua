-- Store the last message number of a topic that ended in good order.
-- KEYS[1] the list; ARGV: epoch, last sequence, how long a list without subscribers is kept in ms.
--
-- Not deleted at once: the next epoch must be larger also if the server's clock was set back a little.
if redis.call('HGET', KEYS[1], '@e') ~= ARGV[1] then
    return 'fenced'
end
redis.call('HSET', KEYS[1], '@q', ARGV[2])
if redis.call('HLEN', KEYS[1]) == 2 then
    redis.call('PEXPIRE', KEYS[1], ARGV[3])
end
return 'done'
