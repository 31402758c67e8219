-- Releases locks for which nobody waits. One comparison decides: if a value begins with the claim's whole argument,
-- the claim holds the lock alone, has no options, and there is no queue mark.
local Outcome = require 'release.outcome'
local Value = require 'format.value'

local Unqueued = {}

function Unqueued.is_held(value, argument)
  return type(value) == 'string' and string.find(value, argument, 1, true) == 1
end

-- Releases the locks and returns the reply, if `is_held` is true of all claims. If it is not, returns nil and
-- changes nothing.
function Unqueued.release_all(count)
  if #ARGV[1] ~= Value.PREFIX_BYTES then return nil end
  local values = redis.call('MGET', unpack(KEYS, 1, count))
  for i = 1, count do
    if not Unqueued.is_held(values[i], ARGV[i]) then return nil end
  end
  if redis.call('DEL', unpack(KEYS, 1, count)) == count then return Outcome.RELEASED end

  -- A lock is in the batch twice. The second time, it was no longer held.
  local replies, is_deleted = {}, {}
  for i = 1, count do
    replies[i] = is_deleted[KEYS[i]] and Outcome.NOT_HELD or Outcome.RELEASED
    is_deleted[KEYS[i]] = true
  end
  return replies
end

return Unqueued
