-- @reads_only
-- List all members. KEYS M R   ARGV ttl gap strictly   Returns {OK, generation or '', number, id, data, ...}.
-- The number is 0 if the next renewal will renumber the list (a row has expired) or start a new generation.
-- With `strictly` (1 or 0), expired rows are omitted even if no member has renewed since.
-- @include _members.lua
-- @include ../../client/_server.lua
local past = redis.call('HMGET', KEYS[1], 'gen', 'last', 'view', 'list', 'rid', 'run')
local ttl, last = int(ARGV[1]), int(past[2])
local is_numbered = is_open(past[1], ttl) and not (past[5] and compare_server(past[5], past[6]))
if ARGV[3] ~= '1' and now - last > int(ARGV[2]) and now - last < 10 * ttl then
  now = last -- no member has renewed lately, perhaps in an outage: expire no rows until one does
end
local rows = read_rows()
return answer('OK', past[1] or '', is_numbered and past[4] == written_out(rows) and int(past[3]) or 0, rows)
