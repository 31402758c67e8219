-- Refreshes claims that all wait in the order, behind an exclusive holder. Thousands of processes may do that every
-- three seconds.
local Heartbeat = require 'format.heartbeat'
local Keys = require 'format.keys'
local Lifetime = require 'format.lifetime'
local Time = require 'server.time'
local Value = require 'format.value'

local Unchanged = {}

-- The keys are extended only in four seconds of every sixteen. Each claim is refreshed at least once in those
-- four seconds.
local CYCLE_US = 16000000
local EXTENDING_US = 4000000

-- Appends the position of each claim to the reply. Returns whether all are in the order.
local function keep_claims(side, ids, front_length, is_extending, reply)
  local order = side(Keys.ORDER)
  for i = 1, #ids do
    local rank = redis.pcall('ZRANK', order, ids[i])
    if type(rank) ~= 'number' then return false end
    if is_extending and redis.call('PEXPIRE', side(Keys.WAITER, ids[i]), Lifetime.QUEUE) == 0 then return false end
    reply[#reply + 1] = front_length + rank
  end
  if is_extending then
    redis.call('PEXPIRE', order, Lifetime.QUEUE)
    redis.call('PEXPIRE', side(Keys.FRONT), Lifetime.QUEUE)
    redis.call('PEXPIRE', side(Keys.ALIVE), Lifetime.QUEUE)
  end
  return true
end

-- Refreshes the waiters `ids` of a held lock. Returns the reply, or nil if the shortcut does not apply.
function Unchanged.refresh(lock_key, fence_key, value, wait, ids)
  if not ids[1] or not Value.has_queue(value) or Value.mode(value) then return nil end
  local side = Keys.beside(fence_key)
  local reply = {Value.truncated(value), redis.call('PTTL', lock_key), 0}
  local front_length = redis.pcall('LLEN', side(Keys.FRONT))
  if type(front_length) ~= 'number' or front_length == 0 then return nil end

  local now_text = Time.read_text()
  local is_extending = now_text % CYCLE_US < EXTENDING_US
  if is_extending and not Lifetime.outlasts_marks(redis.call('PTTL', fence_key)) then return nil end
  if not keep_claims(side, ids, front_length, is_extending, reply) then return nil end
  redis.call('SET', side(Keys.HEARD, wait.process), Heartbeat.new(now_text, wait), 'PX', wait.window)
  return reply
end

return Unchanged
