-- Group commit: run write.lua and write_several.lua for several commits. Each has its own checks and its own reply.
-- KEYS those of each commit
-- ARGV for each commit: its script's name, its number of keys, its number of arguments, then these arguments
-- Returns for each commit its script's reply, but only the new version for an applied write, and nil after an error.
-- Returns an empty list if the server rejects writes.
-- @include _several.lua

local scripts = {}
function scripts.write_several(KEYS, ARGV)
  local parts, reply = check_all(KEYS, ARGV)
  if not parts then
    return reply
  end
  -- Only the server can fail this, as by a changed ACL. Return the message: a resent half would look like a retry.
  local ok, failure = pcall(apply_all, parts)
  return ok and {} or type(failure) == 'table' and failure.err or failure
end
function scripts.write(KEYS, ARGV)
  -- @include write.lua
end

-- Redis checks `maxmemory` only until a script's first write, and not for a removal. One grain's removal would thus let
-- all later writes exceed it. So start with a write that allocates. If that fails, each write is sent alone.
if not pcall(redis.call, 'HSET', KEYS[1], '', '') then
  return {}
end
redis.call('HDEL', KEYS[1], '')

local replies, key, at = {}, 1, 1
while at <= #ARGV do
  local next_key, next_at = key + tonumber(ARGV[at + 1]), at + 3 + tonumber(ARGV[at + 2])
  local keys, arguments = { unpack(KEYS, key, next_key - 1) }, { unpack(ARGV, at + 3, next_at - 1) }
  local ok, reply = pcall(scripts[ARGV[at]], keys, arguments)
  replies[#replies + 1] = ok and (reply[1] == 'OK' and reply[2] or reply)
  key, at = next_key, next_at
end
return replies
