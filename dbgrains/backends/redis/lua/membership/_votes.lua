-- Count which members the others have blocked. Of M, `votes` has lines "voter|member", and `revoked` has the members,
-- one a line, that may not renew: more than half of all members voted against them, or the half with the oldest member
-- did.

local function has_line(text, line)
  return text and string.find('\n' .. text .. '\n', '\n' .. line .. '\n', 1, true) ~= nil
end

-- Ids end with the time when they were made.
local function birth_of(member)
  return string.match(member, '[^.]*$')
end

local function is_majority(voters, rows)
  local count, votes, oldest = 0, 0, nil
  for id, row in pairs(rows) do
    if row.ends > now then
      count = count + 1
      votes = votes + (voters[id] and 1 or 0)
      if not oldest or birth_of(id) < birth_of(oldest) then
        oldest = id
      end
    end
  end
  return 2 * votes > count or (2 * votes == count and voters[oldest] == true)
end

-- Put the votes of `voter` in the place of its former ones, and revoke what the majority wants revoked.
local function vote(voter, unwanted, rows, votes, revoked)
  local voters_by_member, kept, out = {}, {}, {}
  local function count(by, member)
    if rows[by] and rows[member] and by ~= member and not has_line(revoked, by) then
      voters_by_member[member] = voters_by_member[member] or {}
      voters_by_member[member][by] = true
      kept[#kept + 1] = by .. '|' .. member
    end
  end
  for by, member in string.gmatch(votes, '([^|\n]+)|([^\n]+)') do
    if by ~= voter then
      count(by, member)
    end
  end
  for member in string.gmatch(unwanted, '[^\n]+') do
    count(voter, member)
  end
  for member in pairs(rows) do
    if has_line(revoked, member) or (voters_by_member[member] and is_majority(voters_by_member[member], rows)) then
      out[#out + 1] = member
    end
  end
  redis.call('HSET', KEYS[1], 'votes', table.concat(kept, '\n'), 'revoked', table.concat(out, '\n'))
end
