-- Reserves the next grant of a lock for a mode, unless that mode must itself yield.
--
-- KEYS: the lock and its fence.
-- ARGV: the mode (`x` if exclusive), and how long the reservation lasts, in ms.
local fence, mode = KEYS[2], ARGV[1]
local last_token = string.match(redis.call('GET', fence) or '0', FENCE_FORMAT) or '0'
if mode ~= 'x' and must_yield(fence, tonumber(last_token), mode) then return 0 end
redis.call('SET', side_keys(fence)('reserved'), last_token .. ' ' .. mode, 'PX', ARGV[2])
return 1
