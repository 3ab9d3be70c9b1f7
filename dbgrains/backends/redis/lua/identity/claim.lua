-- Claim records for a member. KEYS M L I A1..An   ARGV member nonce quarantine gap generation "request1 .. requestn"
-- A record is granted, with a new fencing token, if the shard is open and no other member with a valid lease owns it.
-- One result per record, in order:
--   token                         granted; it had no owner
--   {OK, token, previous owner}   {HELD, token, owner, address, microseconds left}
--   {QUAR, microseconds}          {STALE, token}             {BAD, text}
-- Returns only {NOLEASE} if the member has no valid lease here, or sent another generation. In the second case it may
-- be connected to both an old and a new primary, and a grant on one would be missing on the server that has its lease.
-- @include _full_memory.lua
-- @include _shard.lua
-- @include _history.lua
local member = ARGV[1]
local past = history(int(ARGV[3]), int(ARGV[4]), false)
if not past or past.generation ~= int(ARGV[5]) or not may_act(member, ARGV[2]) then
  return { 'NOLEASE' }
end

local requests = words(ARGV[6])
local token, granted, ids = past.token, {}, {}
local opens_in = past.opens - now
local id_starts = #KEYS[1] + 2 -- "<tag>:M" beside "<tag>:A:<id>"

local function grant(i)
  token = math.max(token + 1, now)
  granted[i] = dec(token)
  ids[#ids + 1] = string.sub(KEYS[i], id_starts)
  return token
end

-- Decide about a record that has an owner.
local function decide(i, owner)
  if owner == member then
    local record = redis.call('HMGET', KEYS[i], 't', 'r')
    local held, claimed, request = tonumber(record[1]), int(record[2]), int(requests[i - 3])
    if not held then
      return no_token(record[1])
    elseif claimed == request then
      return { 'OK', held, member } -- a retry: the first reply was lost
    elseif claimed > request then
      return { 'STALE', held }
    end
  else
    local row = lease(owner)
    if is_running(row) then
      local held = redis.call('HGET', KEYS[i], 't')
      return tonumber(held) and { 'HELD', int(held), owner, row.address, row.ends - now } or no_token(held)
    end
  end
  if opens_in > 0 then
    return { 'QUAR', opens_in }
  end
  return { 'OK', grant(i), owner }
end

local answers = {}
for i = 4, #KEYS do
  local owner = redis.pcall('HGET', KEYS[i], 'm')
  if not owner then
    answers[i - 3] = opens_in > 0 and { 'QUAR', opens_in } or grant(i)
  elseif type(owner) == 'string' then
    answers[i - 3] = decide(i, owner)
  else
    answers[i - 3] = { 'BAD', owner.err }
  end
end

-- Write the token, then the index, then the records. If the script fails in between, no token is granted twice and no
-- record is missing from the index.
if #ids > 0 then
  remember_token(token)
  redis.call('SADD', KEYS[3], unpack(ids))
  for i = 4, #KEYS do
    if granted[i] then
      redis.call('HSET', KEYS[i], 'm', member, 't', granted[i], 'r', requests[i - 3])
    end
  end
end
return answers
