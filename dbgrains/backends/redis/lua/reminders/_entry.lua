-- An entry is a field of the grain's hash. Its value has four lines: version, due time, plan (JSON), progress (JSON).
-- The same reminder is a member of its queue, as `<grain>|<field>`.
-- Times are microseconds on this server's clock; a Lua number holds them exactly until the year 2255.

local function int(text)
  return tonumber(text) or 0
end

local function dec(number)
  return string.format('%.0f', number)
end

local clock = redis.call('TIME')
local now = int(clock[1]) * 1000000 + int(clock[2])

local function version_of(entry)
  return int(entry and string.match(entry, '^(%d+)\n'))
end

-- Write an entry and schedule it for `at_us`. A past time is raised to now, because the queue's cursor only moves
-- forward and would miss it.
local function put(reminders, queue, failed, field, member, entry, at_us)
  redis.call('HSET', reminders, field, entry)
  redis.call('ZREM', failed, member)
  redis.call('ZADD', queue, dec(math.max(at_us, now)), member)
end

-- Remove a reminder. Returns 1 if there was one, else 0.
local function remove(reminders, queue, failed, field, member)
  redis.call('ZREM', queue, member)
  redis.call('ZREM', failed, member)
  return redis.call('HDEL', reminders, field)
end

-- The version of an entry that is written over `stored`, which may be false.
local function next_version(stored)
  return stored and math.max(now, version_of(stored) + 1) or now
end
