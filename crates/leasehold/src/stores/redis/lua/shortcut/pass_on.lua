-- Passes a mutex, or a share of a full semaphore, to the first waiter, as queue/hand_off.lua or queue/admit.lua would.
--
-- The shortcut first reads everything into a `plan`, and gives up if anything is unusual.
local Channel = require 'server.channel'
local ClockKey = require 'lock.clock_key'
local Entry = require 'format.entry'
local Fence = require 'format.fence'
local Heartbeat = require 'format.heartbeat'
local Keys = require 'format.keys'
local Lifetime = require 'format.lifetime'
local Lock = require 'lock.lock'
local Mode = require 'format.mode'
local Reply = require 'server.reply'
local Time = require 'server.time'
local Token = require 'format.token'
local Usual = require 'shortcut.usual'
local Value = require 'format.value'

local PassOn = {}

-- Returns the next token and the fence's marks, if the marks show a queue and nothing stale, and the fence
-- can keep its expiry.
local function next_token(lock)
  local last_token, marks = Fence.parse(redis.pcall('GET', lock.fence_key))
  if marks ~= Fence.updated_marks(marks, true, lock.now) then return nil end
  local token = math.max(lock.now, last_token + 1)
  if Token.are_of_this_period(last_token, token, lock.now) then return token, marks end
end

-- Returns whether the second waiter is alive and subscribed, or there is none; and what moves it into the front.
local function read_second(side, front, first, now)
  local order = side(Keys.ORDER)
  local id = redis.pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', '0', '1')[1]
  -- In a migrating slot the order may be on the other node. A command with two keys then fails.
  if not id then return redis.pcall('EXISTS', front, order) == 1, nil end

  local key = side(Keys.WAITER, id)
  local stored = redis.pcall('GET', key)
  local entry = type(stored) == 'string' and Entry.untagged(stored)
  local waiter = entry and Entry.parse_usual(entry)
  local heartbeat = waiter and redis.pcall('GET', side(Keys.HEARD, waiter.process))
  if not Heartbeat.live_attempt(heartbeat, now) then return false end
  if waiter.process ~= first.process and not Channel.is_subscribed(waiter.process) then return false end
  return true, {waiter = waiter, entry = entry, heartbeat = heartbeat, key = key, order = order}
end

local function make_plan(lock, side, front, first)
  local alive = side(Keys.ALIVE)
  local token, marks = next_token(lock)
  local attempt = token and Usual.attempt(alive, first, lock.now)
  if not attempt then return nil end
  local is_usual, second = read_second(side, front, first, lock.now)
  return is_usual and {
    front = front, alive = alive, first = first, attempt = attempt, second = second,
    token = token, text = Token.text(token, lock), marks = Fence.updated_marks(marks, second ~= nil, lock.now),
  }
end

-- Dequeues the first waiter. A full server allows the first write, and then any other. No key is written after it
-- has become empty, which would fail in a migrating slot.
local function advance_queue(plan)
  local front, alive, second = plan.front, plan.alive, plan.second
  if not second then return redis.call('DEL', front, alive) end
  redis.call('ZREM', second.order, second.waiter.id)
  redis.call('DEL', second.key)
  redis.call('RPUSH', front, second.entry)
  redis.call('LPOP', front)

  local old_field, field = Heartbeat.FIELD .. plan.first.process, Heartbeat.FIELD .. second.waiter.process
  redis.call('HSET', alive, field, second.heartbeat)
  if field ~= old_field and Reply.is_error(redis.pcall('HDEL', alive, old_field)) then
    -- Rewrite the hash instead, because exclusive locks must work without the permission for HDEL.
    redis.call('DEL', alive)
    redis.call('HSET', alive, field, second.heartbeat)
  end
  redis.call('PEXPIRE', front, Lifetime.QUEUE)
  redis.call('PEXPIRE', alive, Lifetime.QUEUE)
end

-- Passes a mutex to the first waiter, and returns whether that succeeded.
local function pass_mutex(lock, plan)
  if not ClockKey.cover(plan.token, plan.text, lock.fence_key, lock.now) then return false end
  local first = plan.first
  advance_queue(plan)
  redis.call('SET', lock.fence_key, plan.text .. plan.marks, 'KEEPTTL')
  redis.call('SET', lock.key, Value.new(first.id, plan.second ~= nil, plan.text, first.record), 'PX', first.lease)
  return true
end

-- Returns the first waiter's mode, if the exit of a member with that mode makes room for it and for nobody else.
local function mode_that_just_fits(plan, members, value)
  local mode = Value.mode_in_record(plan.first.record)
  local tolerance = Mode.tolerance(mode)
  local taken = Usual.full_group(members, value, tolerance)
  if not taken then return nil end
  local remaining = taken - Mode.permits(mode)
  -- The release of the last member would dissolve the group, so it is left to the rules.
  if remaining <= 0 or remaining > tolerance then return nil end
  if plan.second and Value.mode_in_record(plan.second.waiter.record) ~= mode then return nil end
  return mode
end

-- Returns the value of the member `id`, if the first waiter can take its place and nothing else changes.
local function replaceable_member(lock, plan, group, id)
  local mode = mode_that_just_fits(plan, group.members, group.value)
  if not mode then return nil end
  local member, left = redis.call('HGET', group.members, id), redis.call('PTTL', lock.key)
  if not member or Value.mode(member) ~= mode then return nil end
  -- The lock's key will expire with the new lease, so the new lease must be the longest.
  if left < 0 or left > tonumber(plan.first.lease) then return nil end
  local expired = redis.pcall('ZRANGEBYSCORE', group.leases, '-inf', '(' .. Time.text(group.now_ms), 'LIMIT', '0', '1')
  if expired.err or expired[1] or redis.call('HGET', group.members, plan.first.id) then return nil end
  return member
end

-- Passes the share of `id` to the first waiter, and returns whether that succeeded. The summary is unchanged.
-- @deferred
local function pass_share(lock, plan, side, value, id)
  local members, leases, now_ms = side(Keys.MEMBERS), side(Keys.LEASES), math.floor(lock.now / 1000)
  local old = replaceable_member(lock, plan, {members = members, leases = leases, value = value, now_ms = now_ms}, id)
  if not old or not ClockKey.cover(plan.token, plan.text, lock.fence_key, lock.now) then return false end
  -- Without a lease, the claim has no share to pass on.
  if redis.call('ZREM', leases, Value.grant(old)) == 0 then return false end
  advance_queue(plan)
  redis.call('SET', lock.fence_key, plan.text .. plan.marks, 'KEEPTTL')

  local first = plan.first
  local new = Value.new(first.id, false, plan.text, first.record)
  local longer = Time.text(first.lease + Lifetime.GROUP_MARGIN)
  redis.call('HSET', members, first.id, new)
  redis.call('ZADD', leases, Time.text(now_ms + first.lease), Value.grant(new))
  redis.pcall('HDEL', members, id)
  redis.call('PEXPIRE', members, longer)
  redis.call('PEXPIRE', leases, longer)
  redis.call('SET', lock.key, value, 'PX', first.lease)
  return true
end

-- Tries to pass on a lock whose `value` has the queue mark. Returns nil if the lock and its queue are
-- unchanged. After a hand-off, returns the id of the successor, and whether it has received the message.
function PassOn.to_first_waiter(claim, value)
  local side, is_only_holder = Keys.beside(claim.fence_key), Value.claim(value) == claim.id
  -- Another claim has the mutex, so this one has nothing to pass on.
  if not is_only_holder and not Value.mode(value) then return nil end
  local front = side(Keys.FRONT)
  local first = Usual.first_waiter(front)
  -- If a reader or a claim for permits follows the only holder, more waiters may fit, so the rules decide.
  if not first or is_only_holder and Value.mode_in_record(first.record) then return nil end
  local lock = Lock.new(claim.lock_key, claim.fence_key)
  local plan = make_plan(lock, side, front, first)
  if not plan then return nil end

  local is_passed
  if is_only_holder then
    is_passed = pass_mutex(lock, plan)
  else
    is_passed = pass_share(lock, plan, side, value, claim.id)
  end
  if not is_passed then return nil end
  return first.id, Channel.publish(first.process, Entry.message(first, plan.text, plan.attempt, lock.key))
end

return PassOn
