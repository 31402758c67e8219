-- Fast path of release.lua: a single claim without options holds the lock, and there is no queue.
if #ARGV == 1 then
  local value = redis.pcall('GET', KEYS[1])
  if type(value) == 'string' and string.find(value, ARGV[1], 1, true) == 1 then
    return redis.call('DEL', KEYS[1])
  end
end
