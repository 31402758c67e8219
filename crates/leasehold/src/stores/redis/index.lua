-- Updates the index of a cluster node. On a single server, renew.lua does this itself.
--
-- KEYS: the index. ARGV, for each lock renewed on this node: remaining ms, name, and `true` if it may have
-- other holders, whose later expiry must be kept.
local index, time = KEYS[1], redis.call('TIME')
local now, longest, held = time[1] * 1000 + math.floor(time[2] / 1000), 0, {}
for i = 1, #ARGV, 3 do
  local left, name, is_shared = tonumber(ARGV[i]), ARGV[i + 1], ARGV[i + 2] == 'true'
  if is_shared then left = math.max(left, (tonumber(redis.pcall('ZSCORE', index, name)) or 0) - now) end
  held[#held + 1] = string.format('%.0f', now + left)
  held[#held + 1] = name
  if left > longest then longest = left end
end
redis.call('ZADD', index, unpack(held))
local expired = redis.call('ZRANGEBYSCORE', index, '-inf', '(' .. string.format('%.0f', now), 'LIMIT', 0, 200)
if expired[1] then redis.call('ZREM', index, unpack(expired)) end
if redis.call('PTTL', index) < longest then
  redis.call('PEXPIRE', index, string.format('%.0f', longest * 2))
end
return 0
