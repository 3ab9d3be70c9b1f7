-- Write one grain. _write.lua describes KEYS, ARGV and the reply.
-- @empties_keys_from 3
-- @include _writer.lua
-- @include _write.lua
return write(KEYS, ARGV)
