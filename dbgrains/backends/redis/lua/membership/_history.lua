-- Find out whether members may be missing in the list, or time has jumped. The leases do the same (_history.lua of
-- the storage), and for the same reasons.
--
--   nothing stored                       first use, or everything was deleted     made anew
--   another server                       restarted, or promoted from a replica    made anew
--   the member has seen a later list     restored from a backup                   made anew
--   a list, and no rows                  their key was deleted                    made anew
--   a list, and a row is missing         it was deleted; its member is lost       closed for `quarantine`
--   made in the future                   the clock was set back                   made anew
--   closed for less than `quarantine`,   who made it had other settings, which    closed for `quarantine`
--   and the member is from before        the members refuse
--   silent for over `gap`                no member renewed, or the clock jumped   rows and a quarantine get older by `gap` only
--   clock behind `last`                  set back                                 no row lasts for more than one ttl,
--                                                                                 and none comes back that had run out
--
-- A list that is made anew has another generation, so that members that are missing register again instead of being
-- lost. For one `quarantine` it has no number: a member that is not on it may act for so long, and a server that was
-- replaced may go on renewing registrations for a part of it. `seen` is the largest number that a member had from
-- before: who knows a smaller one may have been left out.
--
-- Rows get older in a silence too: the last member may always renew as slowly, and the dead ones must go. `gap` is less
-- than the margin, so no row runs out while its member may act.
--
-- `terms` are the ttl, gap and quarantine of the members. A process that comes new goes by them: it may have other
-- settings, and be refused by the members.
-- include ../../client/_server.lua
-- include ../../client/_first_quarantine.lua

-- `known` and `seen` are generation and number of the last list that the member has had. Changes `rows`, and returns
-- the generation.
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
  for id, row in pairs(rows) do
    if silence > gap and row.ends > last then
      row.ends = row.ends + silence - gap
      write_row(id, row)
    elseif silence < 0 then
      local latest = row.ends > last and now + ttl or now -- a row that had run out stays so: others went on without it
      if row.ends > latest then
        row.ends = latest
        write_row(id, row)
      end
    end
  end

  local newest, opens = math.max(number, seen), opening(generation, ttl)
  -- `made` is "generation time". Members of e41f445 don't write it when they make the list anew.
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
    -- Members of 0.1.0 note no server, and the last one that leaves does not change `list`.
    or (stored[5] and (may_lack_data or (list ~= '' and not next(rows))))
    or (known == generation and seen > number)
    or made > now
  local closes = may_lack_members or lacks_a_host(list, rows)
  if closes then
    if generation and last >= opens then
      before = number -- otherwise no member has had this number
    end
    local is_first_use = is_local and known == '' and not generation and not next(rows)
    opens = now + (is_first_use and first_quarantine(quarantine, gap) or quarantine)
    if may_lack_members then
      generation = dec(opens - ttl) ~= generation and dec(opens - ttl) or dec(opens - ttl - 1)
    end
    newest = math.max(newest, math.floor(opens / 1000)) -- no less than a replaced server gives until then
    redis.call('HSET', KEYS[1], 'gen', generation, 'opens', dec(opens), 'seen', dec(before),
      'made', generation .. ' ' .. dec(now))
  end
  if known ~= generation and seen > before then
    redis.call('HSET', KEYS[1], 'seen', dec(seen))
  end
  -- A member from before may know the present number for another list: both servers have counted on from the same one.
  if closes or newest > number or (known ~= generation and seen == number) then
    redis.call('HSET', KEYS[1], 'view', dec(newest), 'list', '') -- the present list gets the next number
  end
  return generation
end
