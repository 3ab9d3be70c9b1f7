-- Shorten the quarantine of a server that has no data for a cluster, where that is safe.
--
-- The quarantine lets leases expire that the server may have lost. If this process has lost nothing, any such lease
-- came from an earlier process, which had released the address before this one started. So the quarantine can be
-- counted from the start of this process. And a server that dbgrains has just created had no predecessor.
--
-- Callers use this only for a new member that reaches a single server on loopback, and only if no history is stored.
--
--   restart with data       has a history: the full quarantine, without this function
--   restart without data    the uptime starts at zero, and RedisServer uses `first-start.conf` only once
--   flush, eviction         INFO counts them, and also the CONFIG RESETSTAT that would hide them: the full quarantine
--   promoted replica        has `master_replid2`, and has run REPLICAOF: the full quarantine
--   INFO is unavailable     the full quarantine
--
-- INFO does not reveal keys that were deleted one by one, a loopback tunnel that was switched to another empty server,
-- or an uptime that a clock step has inflated. So `gap` of the quarantine always remains. That is longer than the
-- renewal interval, and the renewal of any earlier member restores the full quarantine.
-- A grain can thus run twice only if one of these three coincides with a new member's start and with a missed renewal.

local MAY_LOSE_KEYS = { 'flushall', 'flushdb', 'swapdb', 'debug', 'replicaof', 'slaveof', 'config', 'config|resetstat' }

local function info_section(name)
  local info = redis.pcall('INFO', name)
  return type(info) == 'string' and info or ''
end

local function has_lost_nothing()
  local commands, replication = info_section('commandstats'), info_section('replication')
  for _, command in ipairs(MAY_LOSE_KEYS) do
    if string.find(commands, 'cmdstat_' .. command .. ':', 1, true) then
      return false
    end
  end
  return string.find(commands, 'cmdstat_', 1, true)
    and string.find(info_section('stats'), '%sevicted_keys:0%s')
    and string.find(replication, 'master_replid2:0+%s')
    and string.find(replication, 'connected_slaves:0%s') -- with replicas, the address is probably a failover proxy
end

local function first_quarantine(quarantine, gap)
  if not has_lost_nothing() then
    return quarantine
  end
  local server = info_section('server')
  if string.find(server, 'config_file:[^\r\n]*/dbgrains%-redis%-[^/]*/first%-start%.conf%s') then
    return 0
  end
  local uptime = (int(string.match(server, 'uptime_in_seconds:(%d+)')) - 1) * 1000000 -- INFO may round up
  return math.min(quarantine, math.max(gap, quarantine - uptime))
end
