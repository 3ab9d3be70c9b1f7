-- Extend a lease. KEYS M L   ARGV member nonce ttl quarantine gap token_seen generation more
-- `more` is 1 while the member has not yet re-asserted everything that it holds.
-- @include _full_memory.lua
-- @include _shard.lua
-- @include _history.lua
local member, nonce, ttl, quarantine = ARGV[1], ARGV[2], int(ARGV[3]), int(ARGV[4])
local seen, known_generation, more = int(ARGV[6]), int(ARGV[7]), ARGV[8] == '1'
local past = history(quarantine, int(ARGV[5]), true, seen)
remember_terms(quarantine, int(ARGV[5]))
if past.generation ~= known_generation then
  keep_closed(past, quarantine)
end
local row = lease(member)
if not row then
  return lease_answer(past.generation ~= known_generation and 'LOSTDATA' or 'SWEPT', 0, past)
end
if row.nonce ~= nonce then
  return lease_answer('DUP', 0, past)
end
if row.state == 'K' then
  return lease_answer('KILLED', row.ends, past)
end

local code = 'OK'
if row.ends <= now then
  code = 'REVIVED'
elseif past.generation ~= known_generation then
  code = 'REGEN'
end
if seen > past.token then
  past.token = seen
  remember_token(seen)
end
row.ends, row.ttl = now + ttl, ttl
write_lease(member, row)

if past.opens <= now then
  return lease_answer(code, row.ends, past)
end
local closed_until, gap_until = past.closed_until, past.gap_until
if
  more
  and closed_until > now
  and closed_until < now + ttl
  and now < int(redis.call('HGET', KEYS[1], 'oc')) + 3 * quarantine
then
  closed_until = now + ttl -- extend the quarantine for re-assertion, up to a limit (R8)
  redis.call('HSET', KEYS[1], 'oa', dec(closed_until))
end
if gap_until > now then
  local missing = missing_member()
  if not missing then
    gap_until = 0
    redis.call('HSET', KEYS[1], 'og', '0')
  elseif gap_until > closed_until then
    past.waits_for = missing
  end
end
past.opens = math.max(closed_until, gap_until)
return lease_answer(code, row.ends, past)
