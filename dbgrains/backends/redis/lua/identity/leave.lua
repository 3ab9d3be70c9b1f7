-- End a lease because its member leaves.
-- KEYS M L I   ARGV member nonce   Returns 1 when the lease was that incarnation's.
-- Records that could not be released stay listed in I. Then the ended lease stays too, so that a sweep finds it.
-- @include _full_memory.lua
-- @include _shard.lua
local member = ARGV[1]
local row = lease(member)
if not row or row.nonce ~= ARGV[2] then
  return 0
end
if redis.call('SCARD', KEYS[3]) == 0 then
  redis.call('HDEL', KEYS[2], member)
  bump_view()
elseif row.state ~= 'K' or row.ends > now then
  row.ends, row.state = math.min(row.ends, now), 'K'
  write_lease(member, row)
  bump_view()
end
return 1
