-- The readers or permit holders of one lock. This module only reads.
--
-- The first holder has the lock's key to itself, like an exclusive one. When a second joins, the group is *formed*:
-- the key gets a value of the group's own, and expires with the longest lease. The holders are then in two side keys:
--
--   members   a hash of their values by claim, and the summary
--   leases    a sorted set of their grants, by expiry time in ms
--
-- A claim is a member if the lock and the summary name the same group, and its lease has not expired.
--
-- Calls for exclusive claims admit members too. So only what a member does for itself may depend on ZSCORE, ZRANGE
-- and HDEL, which the users of exclusive locks need not be permitted.
local Keys = require 'format.keys'
local Mode = require 'format.mode'
local Summary = require 'format.summary'
local Time = require 'server.time'
local Value = require 'format.value'

local Group = {}

local function read_taken(group)
  if not group.is_formed then return Mode.permits(Value.mode(group.value)) end
  -- While the slot migrates, a command with several keys fails unless all of them are on this node. So a key that is
  -- on the other one is not mistaken for lost.
  if redis.call('EXISTS', group.members, group.leases) ~= 2 then return nil end
  if redis.call('TYPE', group.leases).ok ~= 'zset' then return nil end
  return Summary.taken(redis.pcall('HGET', group.members, Summary.FIELD), Value.claim(group.value))
end

-- The lock's `value` must have a mode.
function Group.open(lock, value)
  local side, now_ms = Keys.beside(lock.fence_key), math.floor(lock.now / 1000)
  local group = {
    lock_key = lock.key, members = side(Keys.MEMBERS), leases = side(Keys.LEASES),
    now_ms = now_ms, now_ms_text = Time.text(now_ms),
    value = value, is_formed = Value.mode(value) == Mode.GROUP,
    taken = nil,
  }
  -- The permits taken: 0 for readers. It is nil if a side key was evicted or overwritten. All members are then lost,
  -- but may not know yet, so nobody enters until the lock's key expires.
  group.taken = read_taken(group)
  return group
end

-- The lock's value with its present queue mark, or the last known one if the key has expired during this script.
function Group.stored_value(group) return redis.call('GET', group.lock_key) or group.value end

-- The grant and then the expiry time of each member, earliest first.
function Group.live_leases(group, limit)
  return redis.call('ZRANGEBYSCORE', group.leases, group.now_ms_text, '+inf', 'WITHSCORES', 'LIMIT', '0', limit)
end

-- The longest remaining lease, even if somebody has removed the expiry of the lock's key.
function Group.longest(group)
  local left = redis.call('PTTL', group.lock_key)
  return left >= 0 and left or redis.call('PTTL', group.leases)
end

-- Limits a member's remaining ms to the lock's. If a slot migrates to a node whose clock is behind, the members'
-- expiry times move further away, but the lock's key keeps its TTL.
function Group.within_lock(group, left)
  return math.min(left, Group.longest(group))
end

-- Returns the value and remaining ms of a claim that holds the lock. If its lease has expired but is still stored,
-- returns only its grant, in third place.
function Group.find(group, id)
  if not group.is_formed then
    if id ~= Value.claim(group.value) then return nil end
    return group.value, redis.call('PTTL', group.lock_key)
  end
  local member = group.taken and redis.call('HGET', group.members, id)
  local expiry = member and redis.call('ZSCORE', group.leases, Value.grant(member))
  if not expiry then return nil end
  local left = expiry - group.now_ms
  if left < 0 then return nil, nil, Value.grant(member) end
  return member, Group.within_lock(group, left)
end

-- Whether the holders and a claim of this mode are all readers, or all permit holders.
function Group.is_of_kind(group, mode) return group.taken and (mode == Mode.SHARED) == (group.taken == 0) end

local function value_of(group, grant) return redis.call('HGET', group.members, Value.claim(grant)) or group.value end

-- The value and remaining ms of the holder that expires first, which is when waiters must look again.
function Group.earliest(group)
  if not (group.is_formed and group.taken) then
    return Value.truncated(group.value), redis.call('PTTL', group.lock_key)
  end
  local grant, expiry = unpack(Group.live_leases(group, '1'))
  if grant then return value_of(group, grant), expiry - group.now_ms end
  return value_of(group, redis.call('ZRANGEBYSCORE', group.leases, '-inf', '+inf', 'LIMIT', '0', '1')[1]), 0
end

-- Returns {value, remaining ms} for each member, or nil if there are more than `limit`.
function Group.view(group, limit)
  if not group.taken then return {{Group.earliest(group)}} end
  local leases, view = Group.live_leases(group, limit + 1), {}
  if #leases > 2 * limit then return nil end
  for i = 1, #leases, 2 do view[#view + 1] = {value_of(group, leases[i]), leases[i + 1] - group.now_ms} end
  return view
end

return Group
