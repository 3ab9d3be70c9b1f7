-- Secondary indexes of one shard (see dbgrains/interfaces/state_index.py). All entries are in one sorted set, X. A
-- grain's value in an index is also stored in its state hash, as '#<name>'.
--
-- A state in an older format may have 'v', the version of its unnamed value, and 'x', the 'v' at which
-- the indexes were last written. A single-value write changed 'v' without 'w', so if the two differ, the state is
-- treated as not indexed. _write.lua deletes both.

-- Strip the index versions from a write ID.
local function plain_id(id)
  return string.match(id or '', '^[^~]*')
end

-- Set a grain's value in an index, or remove it if `value` is false.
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

-- Update a grain's index entries. `args` from `at`: the number of new values, the name and value of each, the number of
-- removals, the name of each.
local function change_indexes(state, entries, args, at)
  local last = at + 2 * tonumber(args[at])
  for i = at + 1, last, 2 do
    index_value(state, entries, args[i], args[i + 1])
  end
  for i = last + 2, last + 1 + tonumber(args[last + 1]) do
    index_value(state, entries, args[i], false)
  end
  local unnamed = redis.call('HGET', state, 'v')
  if unnamed then
    redis.call('HSET', state, 'x', unnamed)
  end
end
