-- The two phases of write_several.lua, which describes KEYS and ARGV.
-- @include _writer.lua
-- @include _write.lua
-- @include _forget.lua

local function check(own_keys, own_args)
  begin_write(own_keys, own_args)
  local version, reply = check_writer()
  if not version then
    return reply
  elseif not read_reminders() then
    return { 'OUTDATED', version }
  end
end

local apply = { check = function() end, write = write, forget = forget }

local function slice(all, first, count) -- `unpack` is limited to 8,000 values
  local part = {}
  for i = 1, count do
    part[i] = all[first + i - 1]
  end
  return part
end

-- Returns the parts to apply, or nil and the reply to send. It changes nothing.
local function check_all(KEYS, ARGV)
  local parts, key, first = {}, 1, 1
  while first <= #ARGV do
    local reply = check(slice(KEYS, key, tonumber(ARGV[first + 1])), slice(ARGV, first + 3, tonumber(ARGV[first + 2])))
    if reply and reply[1] ~= 'OK' then
      return nil, { #parts, reply[1], reply[2] }
    elseif reply then -- a retry: the first reply was lost
      return nil, {}
    end
    -- A script has no rollback, so a key of the wrong type must raise its error before the first change.
    for i = 3, #keys do
      redis.call(string.find(keys[i], '^[^}]*}:[OXQF]') and 'ZSCORE' or 'HGET', keys[i], '')
    end
    parts[#parts + 1] = { ARGV[first], keys, args }
    key, first = key + #keys, first + 3 + #args
  end
  return parts
end

local function apply_all(parts)
  for _, part in ipairs(parts) do
    apply[part[1]](part[2], part[3])
  end
end
