-- @reads_only
-- Return the time until a member's registration expires. KEYS M R   ARGV member
-- In microseconds; 0 or less if it has expired, nil if the member is not registered.
-- @include _members.lua
local row = read_rows()[ARGV[1]]
return row and row.ends - now
