-- Change what a state has in indexes, for an index that is newer than the state. KEYS S X
-- ARGV version that the state must have, versions of the indexes, then as for X in write.lua
-- Answers 1, or 0 if the state has another version. The state itself and its version stay as they are.
-- may empty and use again KEYS[2] and later ones
-- include _index.lua
local stored = redis.call('HMGET', KEYS[1], 'V', 'w', 'v')
if (stored[1] or stored[3]) ~= ARGV[1] then -- 0.1.0 writes 'v' alone
  return 0
end
change_indexes(KEYS[1], KEYS[2], 3)
redis.call('HSET', KEYS[1], 'w', plain_id(stored[2]) .. ARGV[2])
return 1
