-- Acquire a lease. KEYS M L   ARGV member nonce ttl quarantine gap address token_seen is_local
-- `is_local` is 1 for a new member that reaches a single server on loopback.
-- @include _full_memory.lua
-- @include _shard.lua
-- @include _history.lua
-- @include ../../client/_first_quarantine.lua
local member, nonce, ttl, address, seen = ARGV[1], ARGV[2], int(ARGV[3]), ARGV[6], int(ARGV[7])
local quarantine, gap = terms_of_members(int(ARGV[4]), int(ARGV[5]))
local past = history(quarantine, gap, true, seen, ARGV[8] == '1' and first_quarantine)
local row = lease(member)
if row and row.nonce ~= nonce then
  return lease_answer('DUP', 0, past)
end
if row and row.state == 'K' then
  return lease_answer('KILLED', row.ends, past)
end
if seen > past.token then
  past.token = seen
  remember_token(seen)
end
if not row then
  past.view = bump_view()
end
write_lease(member, { ends = now + ttl, ttl = ttl, state = 'U', nonce = nonce, address = address })
if past.gap_until > math.max(now, past.closed_until) then
  past.waits_for = missing_member()
end
return lease_answer('OK', now + ttl, past)
