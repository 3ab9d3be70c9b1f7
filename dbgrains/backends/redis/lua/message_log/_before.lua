-- Binary-search for the last batch before a timestamp. Batch timestamps never decrease.
-- Returns the batch's position, or '0-0' if there is none.
local function last_before(log, at_ms)
  local first = redis.call('XRANGE', log, '-', '+', 'COUNT', 1)[1]
  if not first or tonumber(first[2][2]) >= at_ms then
    return '0-0'
  end
  local last = redis.call('XREVRANGE', log, '+', '-', 'COUNT', 1)[1]
  if tonumber(last[2][2]) < at_ms then
    return last[1]
  end
  local found = first[1]
  -- Returns the highest number in `low`..`high` for which the first batch at or after it is before the timestamp.
  local function search(form, low, high)
    while low < high do
      local middle = math.floor((low + high + 1) / 2)
      local entry = redis.call('XRANGE', log, string.format(form, middle), '+', 'COUNT', 1)[1]
      if tonumber(entry[2][2]) < at_ms then
        found, low = entry[1], middle
      else
        high = middle - 1
      end
    end
    return low
  end
  local last_epoch, last_number = string.match(last[1], '(%d+)-(%d+)')
  local epoch = search('%.0f-0', tonumber(string.match(first[1], '%d+')), tonumber(last_epoch))
  search(string.format('%.0f', epoch) .. '-%.0f', tonumber(string.match(found, '%-(%d+)')), tonumber(last_number))
  return found
end
