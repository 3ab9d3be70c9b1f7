-- Find out whether this server has all that was written about something, or a part of it may be missing.
--
-- The id to go by is `master_replid`. A server draws a new one when data may be missing: at each start, and when a
-- replica becomes the primary. But it also does when nothing is missing: when the first replica is attached or a backup
-- is taken (`redis-cli --rdb`), and when no replica has been there for `repl-backlog-ttl`. Two things tell these apart:
--
--   `run_id`           of the process: another one lacks what it did not load, or had not received
--   `master_replid2`   the id of before, which a promotion leaves there; only zeros after the harmless changes
--
-- So nothing is missing if this is the process that had the id that is stored, and there is no id of before. The field
-- `run` names that process, after the id, because members of 0.1.0 write `rid` alone.
--
-- Not noticed: DEBUG RELOAD and DEBUG LOADAOF, which change no id; and a primary that became a replica and then a
-- primary again, if no script ran until `repl-backlog-ttl` had passed. That is an hour by default, and no lease lasts
-- so long.

local function run_id()
  local info = redis.pcall('INFO', 'server')
  return type(info) == 'string' and string.match(info, 'run_id:(%w+)') or '?'
end

-- Compare this server with the fields `rid` and `run` that were stored with the data. Returns whether data may be
-- missing, or nil if scripts cannot call INFO; and then, if they have changed, the two fields to store.
local function compare_server(rid, run)
  local info = redis.pcall('INFO', 'replication')
  info = type(info) == 'string' and info or ''
  local replid = string.match(info, 'master_replid:(%w+)')
  if not replid then
    return nil
  elseif replid == rid and string.sub(run or '', 1, #replid) == replid then
    return false
  end
  local process = run_id()
  local may_lack_data = replid ~= rid
    and (process == '?' or run ~= (rid or '') .. ' ' .. process or not string.match(info, 'master_replid2:0+%s'))
  return may_lack_data, replid, replid .. ' ' .. process
end
