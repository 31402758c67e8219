-- KEYS: the lock of each claim, then their fences (none if no lock's key has a brace in it). ARGV: owner of each claim; then a w where it may wait in line, and a +
-- where it is to be forbidden for good; then a space and its entry in the line, if that is known.
-- Answers for each: 1 released, 0 not held, 2 held by another; or an error. Without a list for one that is alone and plain, and
-- a single 1 if all were released and nobody waited.
if #ARGV == 1 then
  local value = redis.pcall('GET', KEYS[1])
  -- Held by the claim, and nobody waits: by far the most common.
  if type(value) == 'string' and string.find(value, ARGV[1], 1, true) == 1 then return redis.call('DEL', KEYS[1]) end
end
