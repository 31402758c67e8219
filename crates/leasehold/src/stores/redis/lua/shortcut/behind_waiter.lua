-- Queues a new claim behind another waiter, as queue/join.lua would.
--
-- The rules can take over even after a failed write, because joining is idempotent.
local Entry = require 'format.entry'
local Fence = require 'format.fence'
local Heartbeat = require 'format.heartbeat'
local Keys = require 'format.keys'
local Lifetime = require 'format.lifetime'
local Mode = require 'format.mode'
local Reply = require 'server.reply'
local Usual = require 'shortcut.usual'
local Value = require 'format.value'

local BehindWaiter = {}

-- Returns the value and remaining ms of the member that expires first, or nil if somebody may have to be admitted.
-- @deferred
local function blocking_member(claim, lock, side, value, first)
  local members = side(Keys.MEMBERS)
  if not Usual.full_group(members, value, Mode.tolerance(Value.mode_in_record(first.record))) then return nil end
  -- The claim may have been admitted, and have missed the message.
  if redis.call('HGET', members, claim.id) then return nil end
  -- A dead first waiter may be holding up one that fits.
  if not Usual.attempt(side(Keys.ALIVE), first, lock.now) then return nil end

  local earliest = redis.pcall('ZRANGEBYSCORE', side(Keys.LEASES), '-inf', '+inf', 'WITHSCORES', 'LIMIT', '0', '1')
  local grant, expiry = earliest[1], earliest[2]
  local left = grant and expiry - math.floor(lock.now / 1000)
  -- An expired member has left room that the summary does not show.
  if not left or left < 0 then return nil end
  return redis.call('HGET', members, Value.claim(grant)), left
end

-- Returns the value and remaining ms of another holder, if a third claim already waits for it.
local function blocking_holder(claim, lock, side, marks)
  local value = redis.pcall('GET', lock.key)
  -- A withdrawn claim must not queue: nobody would be waiting for its grant.
  if marks ~= Fence.QUEUE_MARK and redis.pcall('EXISTS', side(Keys.TOMBSTONE, claim.id)) ~= 0 then return nil end
  if type(value) ~= 'string' or not Value.has_queue(value) or Value.claim(value) == claim.id then return nil end
  local first = Usual.first_waiter(side(Keys.FRONT))
  if not first or first.id == claim.id then return nil end

  if Value.mode(value) then return blocking_member(claim, lock, side, value, first) end
  return Value.truncated(value), redis.call('PTTL', lock.key)
end

-- Writes the claim's entry and its process's heartbeat. Returns whether that succeeded.
local function register(claim, side, now_text)
  local wait = claim.options.wait
  local alive, field = side(Keys.ALIVE), Heartbeat.FIELD .. wait.process
  local earlier = redis.pcall('HGET', alive, field)
  if Reply.is_error(earlier) then return false end

  local entry = Entry.new(claim.id, wait.process, Lifetime.of_hand_off(claim.ttl), 1, now_text, claim.record)
  -- Use NX, because a claim that is sent twice must keep its position.
  local set = redis.pcall('SET', side(Keys.WAITER, claim.id), Entry.TAG .. entry, 'NX', 'PX', Lifetime.QUEUE)
  if not set or set.err then return false end

  local heartbeat = Heartbeat.new(now_text, wait)
  if redis.pcall('SET', side(Keys.HEARD, wait.process), heartbeat, 'PX', wait.window).err then return false end
  if earlier then redis.call('HSET', alive, field, heartbeat) end
  return true
end

-- Queues a claim that waits, given a fence whose `marks` show a queue. Returns the reply, or nil to leave the
-- claim to the rules.
-- @deferred
function BehindWaiter.join(claim, lock, marks)
  local options = claim.options
  if options.tokens ~= 1 or options.wait.limit or options.wait.since then return nil end
  local side = Keys.beside(lock.fence_key)
  local holder, left = blocking_holder(claim, lock, side, marks)
  if not holder or not register(claim, side, lock.now_text) then return nil end

  local order = side(Keys.ORDER)
  if Reply.is_error(redis.pcall('ZADD', order, lock.now_text, claim.id)) then return nil end
  redis.call('PEXPIRE', order, Lifetime.QUEUE)
  local rank = redis.pcall('ZRANK', order, claim.id)
  -- Add 1 to the rank for the waiter that is in the front.
  if type(rank) == 'number' then return {holder, left, 1 + rank, lock.now_text} end
end

return BehindWaiter
