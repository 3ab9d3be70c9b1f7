-- Mark indexes of a kind as complete. KEYS M L N   ARGV number of members, their IDs, then kind/name and version of
-- each index. Returns '' on success, or an unlisted member with a valid lease, which might write without updating the
-- indexes. With no indexes, it only checks for such a member.
-- @include _full_memory.lua
-- @include _shard.lua
local count, members = int(ARGV[1]), {}
for i = 2, count + 1 do
  members[ARGV[i]] = true
end
local leases = redis.call('HGETALL', KEYS[2])
for i = 1, #leases, 2 do
  if not members[leases[i]] and is_running(parse_lease(leases[i + 1])) then
    return leases[i]
  end
end
if #ARGV == count + 1 then
  return ''
end
for i = count + 2, #ARGV, 2 do
  redis.call('HSET', KEYS[3], ARGV[i], ARGV[i + 1])
end
redis.call('HSET', KEYS[1], 'ix', redis.call('HGET', KEYS[1], 'last') or '')
return ''
