-- Register or renew a member, and list all members.
-- KEYS M R   ARGV member ttl generation address data yields_to uses_views unwanted gap quarantine seen is_local db
-- `is_local` is 1 for a single server on loopback.
-- `generation` and `seen` are the generation and number of the member's last list; '' and 0 at first. If the generation
-- changed, the member re-registers. If it did not and the row is missing, other members removed it.
-- A new member displaces one with the same address, which is dead or misconfigured. It does not displace `yields_to`,
-- the member that displaced it earlier.
-- With `uses_views` (1 or 0), a member whose row expired is also removed, because others may have taken over.
-- `unwanted` lists the members that this one has blocked, one per line. A member blocked by the majority cannot renew.
-- Its row expires normally, so no member takes over while it may still run grains. (Releases that do not send
-- `unwanted` do not check for revocation either.)
-- Returns {OK, generation, number, highest number before this generation, id, data, ...}, {LOST, generation, member
-- with this address or ''}, {TAKEN, generation, by} or {REVOKED, generation}.
-- @include _members.lua
-- @include _history.lua
-- @include _origin.lua
-- @include _votes.lua

-- Let this script write when the server is out of memory: see ../identity/_full_memory.lua.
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
record_origin(member, rows, int(ARGV[13]))

-- Do not vote during a quarantine: the members that have re-registered so far may be a minority.
if uses_views and is_open(generation, ttl) and (voted[1] or voted[2] or unwanted ~= '') then
  vote(member, unwanted, rows, voted[1] or '', voted[2] or '')
end
local number = number_list(rows)
local reply = answer('OK', generation, is_open(generation, ttl) and number or 0, rows)
table.insert(reply, 4, redis.call('HGET', KEYS[1], 'seen') or '0')
return reply
