-- @reads_only
--
-- Read the batches that follow a position.
-- KEYS: the log. ARGV: the position, largest size in bytes.
-- Returns {position of the last message, time in ms, number of messages, messages, the same of the next batch, ...}.
--
-- Always returns at least one batch, if there is one. Later reads are sized by the average batch to fit the limit.
local reply, size, count, after = {}, 0, 1, ARGV[1]
local max = tonumber(ARGV[2])
while true do
  local found = redis.call('XRANGE', KEYS[1], '(' .. after, '+', 'COUNT', count)
  for _, entry in ipairs(found) do
    size = size + #entry[2][6]
    if #reply > 0 and size > max then
      return reply
    end
    after = entry[1]
    reply[#reply + 1] = after
    reply[#reply + 1] = entry[2][2]
    reply[#reply + 1] = entry[2][4]
    reply[#reply + 1] = entry[2][6]
  end
  if #found < count then
    return reply
  end
  count = math.max(1, math.min(100, math.floor((max - size) * #reply / 4 / math.max(size, 1))))
end
