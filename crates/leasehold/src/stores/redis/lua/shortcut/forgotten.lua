-- Reclaims exclusive locks of which the server has no trace, as after an empty restart. That takes two commands for
-- each instead of five, and a busy process has only the grace period for all of its locks.
local Lifetime = require 'format.lifetime'
local Mode = require 'format.mode'
local Value = require 'format.value'

local Forgotten = {}

-- Whether this is a batch, and none of its locks and fences exists. There are no tombstones then either.
function Forgotten.are_all()
  return #KEYS > 2 and redis.call('EXISTS', unpack(KEYS)) == 0
end

-- Restores a hold of such a batch. Returns false and changes nothing if it is unusual, or an earlier one has its lock.
function Forgotten.restore(lock_key, fence_key, prefix, token, tokens, mode, record, ttl)
  if mode ~= Mode.EXCLUSIVE or tokens ~= '1' or ttl == '0' or ttl == '-1' then return false end
  local value = prefix .. token .. Value.BEFORE_RECORD .. record
  if not redis.call('SET', lock_key, value, 'NX', 'PX', ttl) then return false end
  redis.call('SET', fence_key, token, 'PX', Lifetime.LONG_FENCE)
  return true
end

return Forgotten
