-- @reads_only
-- Read what scripts see on this server: {seconds since 1970, replication id or ''}. KEYS M
local info = redis.pcall('INFO', 'replication')
local replid = type(info) == 'string' and string.match(info, 'master_replid:(%w+)') or ''
return { tonumber(redis.call('TIME')[1]), replid }
