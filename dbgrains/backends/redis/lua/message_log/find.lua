-- @reads_only
--
-- Binary-search for the last batch before a timestamp. Batch timestamps never decrease.
-- KEYS: the log. ARGV: the timestamp in ms. Returns the batch's position, or '0-0' if there is none.
local first = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1]
if not first or tonumber(first[2][2]) >= tonumber(ARGV[1]) then
  return '0-0'
end
local last = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
if tonumber(last[2][2]) < tonumber(ARGV[1]) then
  return last[1]
end
local found = first[1]
-- Returns the highest number in `low`..`high` for which the first batch at or after it is before the timestamp.
local function search(form, low, high)
  while low < high do
    local middle = math.floor((low + high + 1) / 2)
    local entry = redis.call('XRANGE', KEYS[1], string.format(form, middle), '+', 'COUNT', 1)[1]
    if tonumber(entry[2][2]) < tonumber(ARGV[1]) then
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
