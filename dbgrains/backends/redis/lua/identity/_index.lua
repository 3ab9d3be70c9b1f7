-- The indexes of the grains in one shard, see dbgrains/grains/state_index. All entries are members of one sorted set, X.
-- What a grain has in an index is also a field of its state: '#<name>'.
--
-- Members of 0.1.0 change the unnamed value and its version 'v', and leave 'w' as it is. So 'x' is the 'v' for which the
-- indexes were written last: with another 'v' the state counts as one whose writer has kept none.

-- The id of a write without the versions of the indexes that its writer has kept.
local function plain_id(id)
  return string.match(id or '', '^[^~]*')
end

-- Give the grain of a state another value in an index, or none if it is false.
local function index_value(state, entries, name, value)
  local kind, identity = string.match(state, '}:S:([^/]*)/(.*)$')
  local beginning, ending = kind .. '/' .. name .. '/', '\0' .. identity
  local before = redis.call('HGET', state, '#' .. name)
  if before == value then
    return
  end
  if before then
    redis.call('ZREM', entries, beginning .. before .. ending)
  end
  if value then
    redis.call('HSET', state, '#' .. name, value)
    redis.call('ZADD', entries, 0, beginning .. value .. ending)
  else
    redis.call('HDEL', state, '#' .. name)
  end
end

-- Change what the grain of a state has in the indexes of its kind. ARGV has from `at` on: the number of new values, name
-- and value of each, the number of those to remove, name of each.
local function change_indexes(state, entries, at)
  local last = at + 2 * tonumber(ARGV[at])
  for i = at + 1, last, 2 do
    index_value(state, entries, ARGV[i], ARGV[i + 1])
  end
  for i = last + 2, last + 1 + tonumber(ARGV[last + 1]) do
    index_value(state, entries, ARGV[i], false)
  end
  local unnamed = redis.call('HGET', state, 'v')
  if unnamed then
    redis.call('HSET', state, 'x', unnamed)
  end
end
