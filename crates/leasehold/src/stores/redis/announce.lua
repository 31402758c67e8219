-- Records that an owner waits for a lock, and removes the waits that are no longer announced.
--
-- KEYS: the owner's hash.
-- ARGV: the lock's name, the claim, and for how many seconds a wait is kept.
-- A field is a lock's name, and its value `<claim> <time in s>`.
local call, key, kept_for = redis.call, KEYS[1], tonumber(ARGV[3])
local now = call('TIME')[1]
call('HSET', key, ARGV[1], ARGV[2] .. ' ' .. now)
local names, kept, has_changed = call('HKEYS', key), {}, false
for _, name in ipairs(names) do
  local value = call('HGET', key, name)
  local announced = string.match(value, ' (%d+)$')
  if not announced then
    -- Release 1 writes no time, so its wait counts from now, until it overwrites the field again.
    kept[name], has_changed = value .. ' ' .. now, true
  elseif math.abs(now - announced) <= kept_for then
    kept[name] = value
  else
    has_changed = true
  end
end
-- Rewrites the hash, because HDEL is an optional permission.
if has_changed then
  call('DEL', key)
  for name, value in pairs(kept) do call('HSET', key, name, value) end
end
return call('PEXPIRE', key, ARGV[3] .. '000')
