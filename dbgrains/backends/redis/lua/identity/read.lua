-- reads only
-- Read entries of a map. KEYS E   ARGV key1 .. keyn
-- Answers {value1, .. valuen}, false where there is none, and ends early when the values have a megabyte.
local found, size = {}, 0
for i = 1, #ARGV do
  found[i] = redis.call('HGET', KEYS[1], ARGV[i])
  size = size + #(found[i] or '')
  if size >= 1000000 then
    break
  end
end
return found
