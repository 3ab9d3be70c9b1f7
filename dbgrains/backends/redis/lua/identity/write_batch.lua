-- Group commit: run write.lua for several grains of one shard. Each write has its own checks and its own reply.
-- KEYS those of each write   ARGV for each write: its number of keys, its number of arguments, then these arguments
-- Returns for each write the new version, the reply of write.lua if it was rejected, or nil if it raised an error.
-- Returns an empty list if the server rejects writes.
local function write(KEYS, ARGV)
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
  local next_key, next_at = key + tonumber(ARGV[at]), at + 2 + tonumber(ARGV[at + 1])
  local ok, reply = pcall(write, { unpack(KEYS, key, next_key - 1) }, { unpack(ARGV, at + 2, next_at - 1) })
  replies[#replies + 1] = ok and (reply[1] == 'OK' and reply[2] or reply)
  key, at = next_key, next_at
end
return replies
