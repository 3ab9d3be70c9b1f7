-- Detect data loss and clock jumps in the membership list, as ../identity/_history.lua does for leases.
--
--   nothing stored                     first use or flush                       new generation
--   different server                   restart or failover                      new generation
--   the member has seen a later list   restored from a backup                   new generation
--   a list but no rows                 their key was deleted                    new generation
--   created in the future              the clock stepped back                   new generation
--   a listed row is missing            it was deleted; its member is removed    closed for `quarantine`
--   closed for less than an earlier    the creator had other settings, which    closed for `quarantine`
--     member's `quarantine`              the members reject
--   idle for over `gap`                no member renewed, or the clock jumped   rows and quarantine age by `gap` only
--   clock before `last`                the clock stepped back                   rows last at most one ttl, and
--                                                                                 expired rows stay expired
--
-- In a new generation, members without a row re-register instead of being removed. The list has no number for one
-- `quarantine`, because an unlisted member may still be running that long, and a replaced primary may keep renewing
-- registrations for part of it. `seen` is the highest number that any member had before; a member with a lower number
-- may have been excluded from a view.
--
-- Rows still age during a gap, or dead rows would never expire if the last member always renews that slowly. `gap` is
-- less than the margin, so no row expires while its member may still run grains.
--
-- `terms` are the members' ttl, gap and quarantine. A joining process uses them instead of its own settings, which the
-- members may reject.
-- @include ../../client/_server.lua
-- @include ../../client/_first_quarantine.lua

-- `known` and `seen` are the generation and number of the member's last list. Updates `rows`; returns the generation.
local function history(rows, ttl, gap, quarantine, known, seen, is_local)
  local stored = redis.call('HMGET', KEYS[1], 'gen', 'last', 'view', 'list', 'rid', 'run', 'seen', 'made', 'terms')
  local generation, last, number, list = stored[1], int(stored[2]), int(stored[3]), stored[4] or ''
  local may_lack_data, replid, run = compare_server(stored[5], stored[6])
  if replid then
    redis.call('HSET', KEYS[1], 'rid', replid, 'run', run)
  end
  redis.call('HSET', KEYS[1], 'last', dec(now))
  if known ~= '' then
    redis.call('HSET', KEYS[1], 'terms', dec(ttl) .. ' ' .. dec(gap) .. ' ' .. dec(quarantine))
  elseif stored[9] then
    ttl, gap, quarantine = string.match(stored[9], '^(%d+) (%d+) (%d+)$')
    ttl, gap, quarantine = int(ttl), int(gap), int(quarantine)
  end

  local silence = last > 0 and now - last or 0
  if silence > gap then -- so that renewals.lua does not take the extension below for a renewal
    redis.call('HSET', KEYS[1], 'extended', dec(int(redis.call('HGET', KEYS[1], 'extended')) + silence - gap))
  end
  for id, row in pairs(rows) do
    if silence > gap and row.ends > last then
      row.ends = row.ends + silence - gap
      write_row(id, row)
    elseif silence < 0 then
      local latest = row.ends > last and now + ttl or now -- never revive an expired row: others have taken over
      if row.ends > latest then
        row.ends = latest
        write_row(id, row)
      end
    end
  end

  local newest, opens = math.max(number, seen), opening(generation, ttl)
  -- `made` is "generation time". Older metadata lacks it.
  local made_as, made_at = string.match(stored[8] or '', '^(%d+) (%d+)$')
  local made = made_as == generation and int(made_at) or opens - quarantine
  if known ~= '' and known ~= generation and now < opens and made <= now and made + quarantine > opens then
    opens = made + quarantine
    newest = math.max(newest, math.floor(opens / 1000))
    redis.call('HSET', KEYS[1], 'opens', dec(opens))
  end
  if generation and silence > gap and last < opens then
    opens, made = opens + silence - gap, made + silence - gap
    newest = math.max(newest, math.floor(opens / 1000))
    redis.call('HSET', KEYS[1], 'opens', dec(opens), 'made', generation .. ' ' .. dec(made))
  end
  local before = int(stored[7])
  local may_lack_members = not generation
    -- Older metadata lacks the server, and its `list` still has the last member that left.
    or (stored[5] and (may_lack_data or (list ~= '' and not next(rows))))
    or (known == generation and seen > number)
    or made > now
  local closes = may_lack_members or lacks_a_host(list, rows)
  if closes then
    if generation and last >= opens then
      before = number -- otherwise no member has seen this number
    end
    local is_first_use = is_local and known == '' and not generation and not next(rows)
    opens = now + (is_first_use and first_quarantine(quarantine, gap) or quarantine)
    if may_lack_members then
      generation = dec(opens - ttl) ~= generation and dec(opens - ttl) or dec(opens - ttl - 1)
    end
    newest = math.max(newest, math.floor(opens / 1000)) -- at least what a replaced primary can reach by then
    -- stylua: ignore
    redis.call('HSET', KEYS[1], 'gen', generation, 'opens', dec(opens), 'seen', dec(before),
      'made', generation .. ' ' .. dec(now))
  end
  if known ~= generation and seen > before then
    redis.call('HSET', KEYS[1], 'seen', dec(seen))
  end
  -- An earlier member may have seen this number with a different list, if both servers counted on from the same one.
  if closes or newest > number or (known ~= generation and seen == number) then
    redis.call('HSET', KEYS[1], 'view', dec(newest), 'list', '') -- the current list gets the next number
  end
  return generation
end
