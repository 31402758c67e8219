-- Rewrites a lock's expiry unchanged, so that WAIT has a write to wait for.
--
-- KEYS: lock. ARGV: the value prefix with the token; the TTL in ms to use if the key has no expiry.
-- Returns the remaining ms, or LOST.
local LOST = -2
local value, prefix, sub = redis.pcall('GET', KEYS[1]), ARGV[1], string.sub
if type(value) ~= 'string' or sub(value, 1, 36) ~= sub(prefix, 1, 36)
  or sub(value, 38, #prefix) ~= sub(prefix, 38) then
  return LOST
end
local left = redis.call('PTTL', KEYS[1])
if left < 1 then left = tonumber(ARGV[2]) end
redis.call('PEXPIRE', KEYS[1], left)
return left
