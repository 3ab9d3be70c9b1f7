-- wrk script for one thread: send requests for some seconds, wait for every response, and print the count.
--
-- wrk itself abandons the requests that are in flight when its time is up. They would make the stored total
-- unpredictable, and take CPU from the next round. So this script stops sending first, and exits when all are done.

local ffi = require('ffi')
ffi.cdef('typedef struct { long s; long ns; } instant; int clock_gettime(int clock, instant *result);')

local MONOTONIC = ffi.os == 'OSX' and 6 or 1
local instant = ffi.new('instant')

local function now()
  ffi.C.clock_gettime(MONOTONIC, instant)
  return tonumber(instant.s) + tonumber(instant.ns) / 1e9
end

local READ_CYCLE = 10 -- with a path for reads, one request in this many is a write

local requests, is_read, reads = {}, {}, 0
local first, seconds, requests_min, requests_max, expected_body, started
local sent, acknowledged = -1, 0 -- wrk calls request() once to validate it, and does not send the result

function init(args)
  local headers = { ['Content-Length'] = '0', ['Idempotency-Key'] = args[6] == 'True' and 'key-%d' or nil }
  local body = args[9] ~= '' and args[9] or nil
  headers['Content-Type'] = body and 'application/json'
  local counters, read_path = tonumber(args[2]), args[10]
  local cycle = read_path == '' and 1 or READ_CYCLE
  for position = 0, counters * cycle - 1 do
    -- Each pass over the counters shifts the writes, so that every counter gets both kinds of request.
    is_read[position + 1] = (position + math.floor(position / counters)) % cycle > 0
    local path = is_read[position + 1] and read_path or args[1]
    requests[position + 1] = wrk.format(args[8], path:format(position % counters), headers, body)
  end
  first, seconds, requests_max = tonumber(args[3]), tonumber(args[4]), tonumber(args[5])
  expected_body, requests_min = args[7], tonumber(args[11])
end

local function is_finished()
  return sent >= requests_max or (sent >= requests_min and started and now() - started >= seconds)
end

local function exit_if_drained()
  if acknowledged == sent then
    print(string.format('{"acknowledged": %d, "reads": %d, "seconds": %f}', acknowledged, reads, now() - started))
    os.exit(0)
  end
end

function request()
  if is_finished() then
    exit_if_drained()
    return '' -- leaves the connection idle
  end
  if sent == 0 then
    started = now()
  end
  sent = sent + 1
  local position = (first + sent) % #requests + 1
  if sent > 0 and is_read[position] then
    reads = reads + 1
  end
  return requests[position]:format(first + sent) -- numbers the key or the run
end

function response(status, _, body)
  if status >= 300 or (expected_body ~= '' and body ~= expected_body) then
    print('status ' .. status .. ': ' .. body)
    os.exit(1)
  end
  acknowledged = acknowledged + 1
end
