-- Remove the TTLs of an expiring log, because a `volatile-*` policy evicts any key that has one.
-- KEYS: the list of subscribers, the log, the positions, the indexed keys.
for i = 2, 4 do
  redis.call('PERSIST', KEYS[i])
end
