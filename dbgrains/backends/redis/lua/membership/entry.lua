-- reads only
-- Tell how long a member stays registered if it doesn't renew. KEYS M R   ARGV member
-- Answers microseconds, 0 or less when that time is over; nil when it isn't registered.
-- include _members.lua
local row = read_rows()[ARGV[1]]
return row and row.ends - now
