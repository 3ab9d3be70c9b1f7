-- reads only
-- List all members. KEYS M R   ARGV ttl gap strictly   Answers {OK, generation or '', number, id, data, ...}; the number
-- is 0 when a row has run out and no member has renewed since, which gives the shorter list its number, and when the
-- next renewal will make the list anew.
-- With `strictly`, 1 or 0, rows that have run out are left out even if no member has renewed since.
-- include _members.lua
-- include ../../client/_server.lua
local past = redis.call('HMGET', KEYS[1], 'gen', 'last', 'view', 'list', 'rid', 'run')
local ttl, last = int(ARGV[1]), int(past[2])
local is_numbered = is_open(past[1], ttl) and not (past[5] and compare_server(past[5], past[6]))
if ARGV[3] ~= '1' and now - last > int(ARGV[2]) and now - last < 10 * ttl then
  now = last -- no member has renewed for a while: perhaps none could reach the server. Wait for the next renewal.
end
local rows = read_rows()
return answer('OK', past[1] or '', is_numbered and past[4] == written_out(rows) and int(past[3]) or 0, rows)
