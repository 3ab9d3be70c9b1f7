-- Backfill the index entries of a state that is older than the index. KEYS S X
-- ARGV expected state version, index versions, then as for X in _write.lua
-- Returns 1, or 0 on a version mismatch. The state and its version are unchanged.
-- @empties_keys_from 2
-- @include _index.lua
local stored = redis.call('HMGET', KEYS[1], 'V', 'w', 'v')
if (stored[1] or stored[3]) ~= ARGV[1] then -- a single-value state has 'v' alone
  return 0
end
change_indexes(KEYS[1], KEYS[2], ARGV, 3)
redis.call('HSET', KEYS[1], 'w', plain_id(stored[2]) .. ARGV[2])
return 1
