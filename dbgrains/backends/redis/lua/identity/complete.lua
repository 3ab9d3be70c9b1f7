-- Note that indexes of a kind are complete. KEYS M L N   ARGV number of members, their ids, then kind/name and version of
-- each index. Answers with the id of another member whose lease runs, which may write without them, or '' if it is done.
-- Without an index it only asks for that member.
-- include _shard.lua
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
