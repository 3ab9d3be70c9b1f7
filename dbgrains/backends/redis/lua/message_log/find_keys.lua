-- @reads_only
--
-- Find the batches of indexed keys.
-- KEYS: the log, the indexed keys. ARGV: the keys to find. Returns {place in ARGV, position of the batch, ...}.
local hits = {}
for place, key in ipairs(ARGV) do
  local sequence = redis.call('ZSCORE', KEYS[2], key)
  if sequence then
    hits[#hits + 1] = { place = place, sequence = tonumber(sequence) }
  end
end
table.sort(hits, function(one, other)
  return one.sequence > other.sequence
end)

-- A score has no space for the epoch. Sequence numbers increase across epochs, so step back through the last batch of
-- each epoch: the earliest one that reaches a number has its epoch.
local function last_of(bound)
  local entry = redis.call('XREVRANGE', KEYS[1], bound, '-', 'COUNT', 1)[1]
  local epoch, sequence = string.match(entry and entry[1] or '0-0', '(%d+)-(%d+)')
  return epoch, tonumber(sequence)
end
local reply, epoch, earlier_epoch, earlier_end = {}, nil, nil, nil
for _, hit in ipairs(hits) do
  if not earlier_end then
    earlier_epoch, earlier_end = last_of('+')
  end
  while hit.sequence <= earlier_end do
    epoch = earlier_epoch
    earlier_epoch, earlier_end = last_of('(' .. epoch .. '-0')
  end
  if epoch then
    reply[#reply + 1] = hit.place
    reply[#reply + 1] = string.format('%s-%.0f', epoch, hit.sequence)
  end
end
return reply
