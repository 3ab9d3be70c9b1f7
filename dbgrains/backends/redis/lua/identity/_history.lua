-- Find out whether data may be missing or time has jumped. Every script that grants something does this first.
--
--   nothing stored          first use, or everything was deleted     closed for `quarantine`, new generation
--   another server          restarted, or promoted from a replica    closed, new generation
--   a token is missing      the same, if scripts cannot call INFO     closed, new generation
--   silent for over `gap`   no member renewed, or the clock jumped   closed, but renew may open it early
--   clock behind `last`     stepped back                             nothing may outlast what it could have had
--
-- While a shard is closed, no record gets another owner. Returns nil when there is no history and `may_begin` is false,
-- else { generation, opens, closed_until, gap_until, token, view }. The shard opens when `closed_until` and `gap_until`
-- have both passed.
--
-- Without INFO, a failover shows as a member that has `seen` a larger token than this server has granted. No new grant
-- can hide that if the failover lasted for `gap`: the shard is then closed until every member has renewed.
-- include ../../client/_server.lua

-- The largest token that may have been granted before a break. Grants that were acknowledged and then lost used tokens
-- that this server doesn't know, and a server that was replaced may go on granting until this one opens. A grant takes
-- longer than a microsecond. So, from the last script on, there were no more of them than microseconds, less those of a
-- closure that was running. As tokens follow the clock, this ends where the clock is when the shard opens, and not
-- ahead of it: an empty server that takes the place of this one later begins with larger tokens. With a clock behind
-- that of before, the time since then is not known: one quarantine is taken for it.
local function token_after_break(token, last, closed_until, opens, quarantine)
  local since = math.max(last, closed_until)
  return math.max(token, since) + math.max(opens - since, now < last and quarantine or 0)
end

-- `shorten` may replace the quarantine of a first use: see _first_quarantine.lua.
local function history(quarantine, gap, may_begin, seen, shorten)
  local stored = redis.call('HMGET', KEYS[1], 'gen', 'rid', 'ep', 'oa', 'last', 'og', 'vv', 'run', 'ix')
  local is_broken, replid, run = compare_server(stored[2], stored[8])

  if not stored[1] then
    if not may_begin then
      return nil
    end
    local is_unused = shorten and redis.call('EXISTS', KEYS[2]) == 0
    local opens = now + (is_unused and shorten(quarantine, gap) or quarantine)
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
      -- The quarantine was running when the clock jumped or everything stood still. How much of it really
      -- passed is unknown, and unlike a gap it must not be cut short: what was left of it is still left.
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
      change('ix', dec(now)) -- so far all members have kept the indexes: see find.lua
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

-- The quarantine and the gap by which a process that joins judges the history: those of the members. Its own settings may
-- be others, which the members refuse.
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

-- A member that was there before the break makes sure that the closure is as long as its settings want. The first one
-- to come may have had other settings, which the members refuse.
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

-- A member that was alive before the gap and has not renewed after it. The gap is over once there is none.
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

-- The answer of join and renew. `waits_for` is the missing member, if the shard is closed because of it.
local function lease_answer(code, ends, past)
  return { code, now, ends, past.opens, past.generation, past.token, past.view, past.waits_for or '' }
end
