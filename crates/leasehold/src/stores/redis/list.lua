-- KEYS: the index. Returns the names whose last renewal has not expired.
-- ARGV: anything, to leave the expired names in it.
local time = redis.call('TIME')
local now = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000))
local expired = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', '(' .. now, 'LIMIT', 0, 1000)
if expired[1] and not ARGV[1] then redis.pcall('ZREM', KEYS[1], unpack(expired)) end
return redis.call('ZRANGEBYSCORE', KEYS[1], now, '+inf')
