-- Adds a job to the index of jobs, and removes some whose notes have all expired. The index has no TTL, so that
-- the `volatile-*` policies do not evict it.
--
-- KEYS: the index. ARGV: the job's name, and the TTL of its note in ms.
local index, time = KEYS[1], redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local expiry = math.max(now + ARGV[2], tonumber(redis.pcall('ZSCORE', index, ARGV[1])) or 0)
redis.call('ZADD', index, string.format('%.0f', expiry), ARGV[1])
local expired = redis.call('ZRANGEBYSCORE', index, '-inf', '(' .. string.format('%.0f', now), 'LIMIT', 0, 200)
if expired[1] then redis.call('ZREM', index, unpack(expired)) end
return 0
