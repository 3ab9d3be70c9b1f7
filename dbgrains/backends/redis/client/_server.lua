-- Detect whether this server may have lost acknowledged writes.
--
-- `master_replid` changes whenever data may be missing: at each start and each promotion. It also changes harmlessly:
-- when the first replica attaches, on a backup (`redis-cli --rdb`), and after `repl-backlog-ttl` without replicas. Two
-- fields distinguish the cases:
--
--   `run_id`           identifies the process; a different process may lack data
--   `master_replid2`   the previous ID after a promotion; all zeros after a harmless change
--
-- So nothing is missing if the same process had the stored ID and there is no previous ID. The field `run` holds both
-- the ID and the process, because older metadata has only a current `rid`.
--
-- Not detected: DEBUG RELOAD and DEBUG LOADAOF, which change no ID, and a primary that was demoted and promoted again
-- if no script ran for `repl-backlog-ttl`. That is an hour by default, far longer than any lease.

local function run_id()
  local info = redis.pcall('INFO', 'server')
  return type(info) == 'string' and string.match(info, 'run_id:(%w+)') or '?'
end

-- Compare this server with the stored `rid` and `run`. Returns true if data may be missing, false if not, or nil if
-- scripts cannot call INFO. If the two fields changed, also returns their new values.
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
