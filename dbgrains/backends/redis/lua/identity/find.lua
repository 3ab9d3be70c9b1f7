-- @reads_only
-- Read or count entries of an index. KEYS M N X   ARGV kind/name version first until count ascending|descending|count
-- Returns nil while the index is incomplete. That includes after a release without index support has run, which
-- advances `last` but not `ix`. In an unused shard `ix` is ''.
local past = redis.call('HMGET', KEYS[1], 'last', 'ix')
if (past[1] or '') ~= past[2] or redis.call('HGET', KEYS[2], ARGV[1]) ~= ARGV[2] then
  return false
end
local first, last = '[' .. ARGV[3], '(' .. ARGV[4]
if ARGV[6] == 'count' then
  return redis.call('ZLEXCOUNT', KEYS[3], first, last)
elseif ARGV[6] == 'descending' then
  return redis.call('ZREVRANGEBYLEX', KEYS[3], last, first, 'LIMIT', 0, ARGV[5])
end
return redis.call('ZRANGEBYLEX', KEYS[3], first, last, 'LIMIT', 0, ARGV[5])
