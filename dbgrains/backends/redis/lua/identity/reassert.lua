-- Check that the records of a member are still there, and restore lost ones. KEYS M L I A1..An
-- ARGV member nonce request quarantine gap generation restore "token1 .. tokenn"
-- Per record: 1 owned by the member, 2 restored, 3 owned by another live member, 0 lost.
-- `restore` is 1 only if the member's lease never lapsed. Restoring is safe only in the quarantine after data loss,
-- when no other member can have been granted the record. A renewal gap loses no records, so it does not allow
-- restoring.
-- Returns {} if the lease or shard is missing, or the generation differs: after a rollback a record can show a former
-- owner whose lease has since been renewed.
-- @include _full_memory.lua
-- @include _shard.lua
-- @include _history.lua
local member, request, may_restore = ARGV[1], int(ARGV[3]), ARGV[7] == '1'
local past = history(int(ARGV[4]), int(ARGV[5]), false)
if not past or past.generation ~= int(ARGV[6]) or not may_act(member, ARGV[2]) then
  return {}
end

local token, restored, ids, codes = past.token, {}, {}, {}
local id_starts = #KEYS[1] + 2

local function decide(i, ours)
  local record = redis.pcall('HMGET', KEYS[i], 'm', 't')
  if record.err then
    return 0
  end
  local owner, theirs = record[1], record[2]
  if owner == member and theirs == ours then
    return 1
  elseif not may_restore or now >= past.closed_until then
    return 0
  elseif owner and owner ~= member and is_running(lease(owner)) then
    return 3
  elseif owner and int(theirs) >= int(ours) then
    return 0
  end
  token = math.max(token, int(ours))
  restored[#restored + 1] = { KEYS[i], ours }
  ids[#ids + 1] = string.sub(KEYS[i], id_starts)
  return 2
end

local tokens = words(ARGV[8])
for i = 4, #KEYS do
  codes[i - 3] = decide(i, tokens[i - 3])
end
if #restored > 0 then
  remember_token(token)
  redis.call('SADD', KEYS[3], unpack(ids))
  for _, record in ipairs(restored) do
    redis.call('HSET', record[1], 'm', member, 't', record[2], 'r', dec(request))
  end
end
return codes
