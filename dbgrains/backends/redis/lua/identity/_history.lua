-- Detect data loss and clock jumps, and quarantine the shard. Every script that grants a record runs this first.
--
-- The race: a server that lost a lease or record would grant the identity again while its owner is still running. So
-- the shard stays closed (no record changes owner) until every lease that it may have lost has expired.
--
--   nothing stored          first use or flush                       closed for `quarantine`, new generation
--   different server        restart or failover                      closed, new generation
--   a token is missing      the same, if scripts cannot call INFO    closed, new generation
--   idle for over `gap`     no member renewed, or the clock jumped   closed until all members renew or time out
--   clock before `last`     the clock stepped back                   leases and quarantines are capped to full length
--
-- Without INFO, a failover is detected when a member has `seen` a higher token than this server has granted. New grants
-- cannot hide that if the failover took at least `gap`, because the shard is then closed until every member has
-- renewed.
-- @include ../../client/_server.lua

-- Return an upper bound for the tokens granted before a data loss. Acknowledged grants may have been lost, and a
-- replaced primary may keep granting until this server opens. A grant takes over a microsecond, so the bound adds one
-- token per microsecond since the last script, excluding a quarantine that was running. Tokens follow the clock, so the
-- bound does not pass the clock's value at opening time, and an empty server that later replaces this one still starts
-- higher. If the clock went back, the elapsed time is unknown and is taken to be one quarantine.
local function token_after_break(token, last, closed_until, opens, quarantine)
  local since = math.max(last, closed_until)
  return math.max(token, since) + math.max(opens - since, now < last and quarantine or 0)
end

-- Returns { generation, opens, closed_until, gap_until, token, view }, or nil if the shard is empty and `may_begin` is
-- false. The shard opens when both `closed_until` and `gap_until` have passed.
-- `shorten` can shorten the quarantine on first use: see _first_quarantine.lua.
local function history(quarantine, gap, may_begin, seen, shorten)
  local stored = redis.call('HMGET', KEYS[1], 'gen', 'rid', 'ep', 'oa', 'last', 'og', 'vv', 'run', 'ix')
  local is_broken, replid, run = compare_server(stored[2], stored[8])

  if not stored[1] then
    if not may_begin then
      return nil
    end
    local is_unused = shorten and redis.call('EXISTS', KEYS[2]) == 0
    local opens = now + (is_unused and shorten(quarantine, gap) or quarantine)
    -- stylua: ignore
    redis.call('HSET', KEYS[1], 'v', '1', 'gen', dec(now), 'rid', replid or '?', 'ep', dec(now),
      'oa', dec(opens), 'oc', dec(now), 'last', dec(now), 'run', run or '? ?')
    if stored[9] == '' then
      redis.call('HSET', KEYS[1], 'ix', dec(now))
    end
    return { generation = now, opens = opens, closed_until = opens, gap_until = 0, token = now, view = 0 }
  end

  local generation, token, last = int(stored[1]), int(stored[3]), int(stored[5])
  local closed_until, gap_until = int(stored[4]), int(stored[6])
  local changes = {}
  local function change(field, value)
    changes[#changes + 1] = field
    changes[#changes + 1] = value
  end

  if replid then
    change('rid', replid)
    change('run', run)
  end

  if is_broken == nil and (seen or 0) > token then
    is_broken, token = true, seen
  end

  if is_broken then
    local opens = now + quarantine
    generation = math.max(generation + 1, now)
    token = token_after_break(token, last, closed_until, opens, quarantine)
    closed_until = opens
    change('gen', dec(generation))
    change('ep', dec(token))
    change('oc', dec(now))
    change('oa', dec(closed_until))
  elseif now - last > gap then
    if gap_until <= now then
      change('gl', dec(last)) -- a gap inside a gap keeps the first reference
    end
    gap_until = now + quarantine
    change('gn', dec(now))
    change('og', dec(gap_until))
    if last < closed_until then
      -- The gap started during a quarantine. The real elapsed time is unknown, and a quarantine must never be cut
      -- short, so keep all of its remaining time.
      closed_until = now + (closed_until - last)
      change('oa', dec(closed_until))
    end
  end

  if now < last then
    local all = redis.call('HGETALL', KEYS[2])
    for i = 1, #all, 2 do
      local row = parse_lease(all[i + 1])
      if row and row.ends > now + row.ttl then
        row.ends = now + row.ttl
        write_lease(all[i], row)
      end
    end
    closed_until = math.min(closed_until, now + quarantine)
    gap_until = math.min(gap_until, now + quarantine)
    change('oa', dec(closed_until))
    change('og', dec(gap_until))
  end

  if now ~= last then
    change('last', dec(now))
    if stored[9] == stored[5] then
      change('ix', dec(now)) -- all members so far maintain the indexes: see find.lua
    end
  end
  if #changes > 0 then
    redis.call('HSET', KEYS[1], unpack(changes))
  end
  return {
    generation = generation,
    opens = math.max(closed_until, gap_until),
    closed_until = closed_until,
    gap_until = gap_until,
    token = token,
    view = int(stored[7]),
  }
end

-- Return the quarantine and gap of the existing members. A joining process must use these, because its own settings may
-- differ and the members have not yet had a chance to reject it.
local function terms_of_members(quarantine, gap)
  local terms = redis.call('HGET', KEYS[1], 'te')
  if terms then
    quarantine, gap = string.match(terms, '^(%d+) (%d+)$')
  end
  return int(quarantine), int(gap)
end

local function remember_terms(quarantine, gap)
  redis.call('HSET', KEYS[1], 'te', dec(quarantine) .. ' ' .. dec(gap))
end

-- Extend the quarantine to the length configured on a member that predates the data loss. The first process to connect
-- may have had shorter settings, which the members would reject.
local function keep_closed(past, quarantine)
  local opens = math.min(int(redis.call('HGET', KEYS[1], 'oc')), now) + quarantine
  if now < past.closed_until and past.closed_until < opens then
    past.token = past.token + opens - past.closed_until
    past.closed_until, past.opens = opens, math.max(opens, past.gap_until)
    redis.call('HSET', KEYS[1], 'oa', dec(opens), 'ep', dec(past.token))
  end
end

local function remember_token(token)
  redis.call('HSET', KEYS[1], 'ep', dec(token))
end

-- Return a member that was alive before the gap and has not renewed since. The gap ends when there is none.
local function missing_member()
  local gap = redis.call('HMGET', KEYS[1], 'gl', 'gn')
  local alive_at, noticed_at = int(gap[1]), int(gap[2])
  local all = redis.call('HGETALL', KEYS[2])
  for i = 1, #all, 2 do
    local row = parse_lease(all[i + 1])
    if row and row.ends > alive_at and row.ends - row.ttl < noticed_at then
      return all[i]
    end
  end
end

-- The reply of join and renew. `waits_for` is the missing member, if that is why the shard is closed.
local function lease_answer(code, ends, past)
  return { code, now, ends, past.opens, past.generation, past.token, past.view, past.waits_for or '' }
end
