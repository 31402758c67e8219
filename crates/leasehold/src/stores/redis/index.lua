-- Updates the index of a cluster node. On a single server, renew.lua does this itself.
--
-- KEYS: the index. ARGV: remaining ms and name of each lock renewed on this node. The time starts with `+` if
-- the lock may have other holders, whose later expiry must be kept.
local index, time = KEYS[1], redis.call('TIME')
local now, longest, held = time[1] * 1000 + math.floor(time[2] / 1000), 0, {}
for i = 1, #ARGV, 2 do
  local left = tonumber(ARGV[i])
  if string.sub(ARGV[i], 1, 1) == '+' then
    left = math.max(left, (tonumber(redis.pcall('ZSCORE', index, ARGV[i + 1])) or 0) - now)
  end
  held[i], held[i + 1] = string.format('%.0f', now + left), ARGV[i + 1]
  if left > longest then longest = left end
end
redis.call('ZADD', index, unpack(held))
local expired = redis.call('ZRANGEBYSCORE', index, '-inf', '(' .. string.format('%.0f', now), 'LIMIT', 0, 200)
if expired[1] then redis.call('ZREM', index, unpack(expired)) end
if redis.call('PTTL', index) < longest then
  redis.call('PEXPIRE', index, string.format('%.0f', longest * 2))
end
return 0
