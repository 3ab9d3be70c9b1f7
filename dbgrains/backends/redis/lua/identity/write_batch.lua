-- Group commit: run write.lua and write_several.lua for several commits. Each has its own checks and its own reply.
-- KEYS those of each commit
-- ARGV for each commit: its script's name, its number of keys, its number of arguments, then these arguments
-- Returns for each commit its script's reply, but only the new version for an applied write, and nil after an error.
-- Returns an empty list if the server rejects writes.
-- @empties_keys_from 3
-- @include _several.lua

local scripts = { write = write }
function scripts.write_several(KEYS, ARGV)
  local parts, reply = check_all(KEYS, ARGV)
  if not parts then
    return reply
  end
  -- Only the server can fail this, as by a changed ACL. Return the message: a resent half would look like a retry.
  local ok, failure = pcall(apply_all, parts)
  return ok and {} or type(failure) == 'table' and failure.err or failure
end

-- Redis checks `maxmemory` only until a script's first write, and not for a removal. One grain's removal would thus let
-- all later writes exceed it. So start with a write that allocates. If that fails, each write is sent alone.
if not pcall(redis.call, 'HSET', KEYS[1], '', '') then
  return {}
end
redis.call('HDEL', KEYS[1], '')

local replies, key, first = {}, 1, 1
while first <= #ARGV do
  local next_key, next_first = key + tonumber(ARGV[first + 1]), first + 3 + tonumber(ARGV[first + 2])
  local own_keys, own_args = { unpack(KEYS, key, next_key - 1) }, { unpack(ARGV, first + 3, next_first - 1) }
  local ok, reply = pcall(scripts[ARGV[first]], own_keys, own_args)
  replies[#replies + 1] = ok and (reply[1] == 'OK' and reply[2] or reply)
  key, first = next_key, next_first
end
return replies
