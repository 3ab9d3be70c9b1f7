-- @reads_only
-- Return {id, number, 1 if written to this running database or else 0} for each row. KEYS M R   ARGV database
-- The number is the row's expiry without the extensions after outages, so only its own member increases it.
-- @include _members.lua
-- @include _origin.lua
-- @include ../../client/_server.lua
local original = renewed_in(origin_of(run_id(), ARGV[1]))
local extended, reply = int(redis.call('HGET', KEYS[1], 'extended')), {}
for member, row in pairs(read_rows()) do
  reply[#reply + 1] = { member, dec(row.ends - extended), original[member] and 1 or 0 }
end
return reply
