-- Majority voting on blocked members. In M, `votes` has lines "voter|member", and `revoked` lists the members that may
-- not renew. A member is revoked by more than half of the members, or by the half that includes the oldest member, so
-- the two sides of a partition cannot revoke each other.

local function has_line(text, line)
  return text and string.find('\n' .. text .. '\n', '\n' .. line .. '\n', 1, true) ~= nil
end

-- IDs end with their creation time.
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

-- Replace the votes of `voter`, and revoke the members that a majority has voted against.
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
