-- Register or renew a member, and list all members.
-- KEYS M R   ARGV member ttl generation address data yields_to uses_views unwanted gap quarantine seen is_local
-- `is_local` is 1 for a single server on loopback.
-- `generation` and `seen`, a number, are those of the last list that the member has had; '' and 0 at first. If the list
-- has another generation, it was made anew: the member registers again. If it has the same one without the member's
-- row, other members have removed it.
-- A new member displaces the one with the same address: that one is dead, or configured wrongly. It doesn't displace
-- `yields_to`, the member that has displaced it before.
-- With `uses_views`, 1 or 0, a member whose row has run out is lost as well: others may have gone on without it.
-- `unwanted` has the members, one a line, that this one has blocked. A member that the majority blocks may not renew
-- any more. It learns so from its next call, and its row runs out, so no member takes its place while it may still act.
-- (Members of releases that send no `unwanted` don't ask for permission to renew either.)
-- Answers {OK, generation, number, largest number of before the list was made, id, data, ...}, {LOST, generation, member with this address or ''},
-- {TAKEN, generation, by}, {REVOKED, generation}.
-- include _members.lua
-- include _history.lua
-- include _votes.lua

-- A server whose memory is full refuses a script whose first write takes memory. This one takes none (there is no such
-- field), so members stay registered.
redis.call('HDEL', KEYS[1], '')

local member, ttl, known, address, data, yields_to = ARGV[1], int(ARGV[2]), ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local uses_views, unwanted = ARGV[7] == '1', ARGV[8]
local rows = read_rows()
local generation = history(rows, ttl, int(ARGV[9]), int(ARGV[10]), known, int(ARGV[11]), ARGV[12] == '1')
local voted = redis.call('HMGET', KEYS[1], 'votes', 'revoked')

if uses_views and rows[member] and rows[member].ends <= now then
  redis.call('HDEL', KEYS[2], member)
  rows[member] = nil
  number_list(rows)
end
if uses_views and rows[member] and has_line(voted[2], member) then
  return { 'REVOKED', generation }
end
if rows[member] and rows[member].address ~= address then
  return { 'TAKEN', generation, member } -- another process has the same id
end
if not rows[member] then
  local holder = ''
  for id, row in pairs(rows) do
    if row.address == address and row.ends > now then
      holder = id
    end
  end
  if known == generation then
    return { 'LOST', generation, holder }
  elseif holder ~= '' and holder == yields_to then
    return { 'TAKEN', generation, holder }
  end
end
for id, row in pairs(rows) do
  if id ~= member and (row.address == address or row.ends + 10 * ttl < now) then
    redis.call('HDEL', KEYS[2], id)
    rows[id] = nil
  end
end
rows[member] = { ends = now + ttl, address = address, data = data }
write_row(member, rows[member])

-- While members may be missing, the few that have registered again are no majority.
if uses_views and is_open(generation, ttl) and (voted[1] or voted[2] or unwanted ~= '') then
  vote(member, unwanted, rows, voted[1] or '', voted[2] or '')
end
local number = number_list(rows)
local reply = answer('OK', generation, is_open(generation, ttl) and number or 0, rows)
table.insert(reply, 4, redis.call('HGET', KEYS[1], 'seen') or '0')
return reply
