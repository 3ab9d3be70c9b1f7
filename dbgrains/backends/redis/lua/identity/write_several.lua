-- Write several grains, all or none. KEYS those of each part
-- ARGV for each part: 'write', 'forget' or 'check'; its number of keys; its number of arguments; then these arguments
-- The parts that only check come last. Returns an empty list, or the position of a rejected part and its reply.
-- @empties_keys_from 2
-- @include _several.lua
local parts, reply = check_all(KEYS, ARGV)
if not parts then
  return reply
end
if ARGV[1] == 'write' then -- see write_batch.lua: after a removal, Redis would no longer check `maxmemory`
  redis.call('HSET', KEYS[1], '', '')
  redis.call('HDEL', KEYS[1], '')
end
apply_all(parts)
return {}
