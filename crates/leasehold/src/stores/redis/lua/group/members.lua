-- Adds members to a group, and removes them.
--
-- A lease is written after its permits are counted, and removed before they are given back. If a write fails,
-- the summary therefore shows too many permits, and never too few.
local Group = require 'group.group'
local Leases = require 'group.leases'
local Mode = require 'format.mode'
local Summary = require 'format.summary'
local Time = require 'server.time'
local Value = require 'format.value'

local Members = {}

local PURGE_BATCH = 100
local ID_DIGITS = 32

local function set_taken(group, taken)
  group.taken = taken
  redis.call('HSET', group.members, Summary.FIELD, Summary.new(Value.claim(group.value), taken))
end

-- Frees the share of a grant, if it has one. Another member must remain.
local function drop(group, grant)
  if redis.call('ZREM', group.leases, grant) == 0 then return end
  local id = Value.claim(grant)
  set_taken(group, group.taken - Mode.permits(Value.mode(redis.call('HGET', group.members, id) or '')))
  -- A failure of HDEL is harmless, because a value without a lease is ignored.
  redis.pcall('HDEL', group.members, id)
end

-- Whether a claim of this mode (nil if exclusive) is compatible with all holders. Drops expired members to make room.
function Members.have_room(group, mode)
  local tolerance = mode == Mode.SHARED and 0 or Mode.tolerance(mode)
  if not (tolerance and Group.is_of_kind(group, mode)) then return false end
  -- A holder without an expiry has no lease to bring into a group.
  if not group.is_formed then return group.taken <= tolerance and redis.call('PTTL', group.lock_key) >= 0 end
  -- The lock's key may outlast the last lease by a moment.
  if not Group.live_leases(group, '1')[1] then return false end

  local before_now = '(' .. group.now_ms_text
  repeat
    local expired = redis.call('ZRANGEBYSCORE', group.leases, '-inf', before_now, 'LIMIT', '0', PURGE_BATCH)
    for i = 1, #expired do drop(group, expired[i]) end
  until #expired < PURGE_BATCH or group.taken <= tolerance
  return group.taken <= tolerance
end

-- Turns the only holder into the first member. The lock's key is written last, so after a failure the holder
-- still has the lock.
local function form(group)
  local holder, left = Group.stored_value(group), redis.call('PTTL', group.lock_key)
  local id = string.sub(redis.sha1hex(holder), 1, ID_DIGITS)
  local record = group.taken == 0 and '{"label":"readers"}' or '{"label":"permit holders"}'
  group.value = Value.new(id, Value.has_queue(holder), Value.token(holder), Value.record_with_mode(record, Mode.GROUP))

  -- An earlier group may have lost the lock, and left these keys behind.
  redis.call('DEL', group.members, group.leases)
  -- Read the clock again: the group's time was read before the PTTL, and would shorten the lease.
  redis.call('ZADD', group.leases, Time.text(Time.read_ms() + left), Value.grant(holder))
  redis.call('HSET', group.members, Value.claim(holder), holder)
  set_taken(group, group.taken)
  redis.call('SET', group.lock_key, group.value, 'KEEPTTL')
  group.is_formed = true
end

-- Adds a member by its value. Returns a function that undoes this.
function Members.add(group, member, ttl)
  if not group.is_formed then form(group) end
  local id, longest = Value.claim(member), Group.longest(group)
  Leases.expire_group_in(group, math.max(longest, tonumber(ttl)))
  -- A claim that is sent again after its lease has expired must not count twice.
  local earlier = redis.call('HGET', group.members, id)
  if earlier then drop(group, Value.grant(earlier)) end

  set_taken(group, group.taken + Mode.permits(Value.mode(member)))
  redis.call('HSET', group.members, id, member)
  redis.call('ZADD', group.leases, Time.text(group.now_ms + ttl), Value.grant(member))
  return function()
    drop(group, Value.grant(member))
    Leases.expire_group_in(group, longest)
  end
end

-- Gives a holder a value with another token, and keeps its lease.
function Members.update(group, old, new)
  if not group.is_formed then return redis.call('SET', group.lock_key, new, 'XX', 'KEEPTTL') end
  redis.call('ZADD', group.leases, redis.call('ZSCORE', group.leases, Value.grant(old)), Value.grant(new))
  redis.call('ZREM', group.leases, Value.grant(old))
  redis.call('HSET', group.members, Value.claim(new), new)
end

-- Returns the latest expiry time of any grant other than `grant`, or 0.
local function latest_beside(group, grant)
  local last_two = redis.call('ZRANGE', group.leases, '-2', '-1', 'WITHSCORES')
  for i = #last_two, 2, -2 do
    if last_two[i - 1] ~= grant then return last_two[i] end
  end
  return 0
end

-- Removes a member of a formed group. Returns whether the lock is still held.
function Members.remove(group, member)
  local grant = Value.grant(member)
  local left = latest_beside(group, grant) - group.now_ms
  if left < 0 then
    redis.call('DEL', group.lock_key, group.members, group.leases)
    return false
  end
  drop(group, grant)
  Leases.expire_group_in(group, left)
  return true
end

return Members
