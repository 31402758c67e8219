-- A waiter that gives up leaves the queue, but keeps the lock if the hand-off has already happened.
local Admit = require 'queue.admit'
local Front = require 'queue.front'
local Group = require 'group.group'
local Leases = require 'group.leases'
local Lock = require 'lock.lock'
local Outcome = require 'release.outcome'
local Queue = require 'queue.queue'
local Reply = require 'server.reply'
local Value = require 'format.value'

local Withdrawal = {}

-- Caches the lock of the previous claim, with what has been read of it. A batch usually has only one lock.
local known = nil

-- Returns the reply for a lock that is held by a group, or by another reader or permit holder.
-- @deferred
local function answer_shared(id, lock_key, fence_key, value)
  -- Clear the cache, because admitting waiters changes the front and the lock's value.
  known = nil
  local lock = Lock.new(lock_key, fence_key)
  local group = Group.open(lock, value)
  local member, left, expired_grant = Group.find(group, id)
  if member then return {member, left} end
  if expired_grant then Leases.bury(group, expired_grant) end

  -- While it waited, the claim may have kept the waiters behind it from joining the holders. The claim has
  -- left by now, so the call must not fail here, as it would in a migrating slot.
  local is_ok, _, is_unfinished = pcall(Admit.waiters, Queue.open(lock), group)
  return is_ok and not is_unfinished and Outcome.HELD_BY_OTHER or Outcome.HELD_BY_OTHER_UNFINISHED
end

-- Returns the reply of withdraw.lua for one claim.
function Withdrawal.run(id, lock_key, fence_key)
  if not known or known.key ~= lock_key then
    known = {key = lock_key, fence_key = fence_key, queue = nil, listed = nil, value = nil}
    known.queue = Queue.open(known)
  end
  -- `Front.leave` always writes, so a replica refuses the call before it could confirm a lease. Leaving does
  -- not need the current time, so `known` has none.
  known.listed = Front.leave(known.queue, id, known.listed)

  local value = known.value or redis.pcall('GET', lock_key)
  known.value = value
  if not value then return Outcome.NOT_HELD end
  if Reply.is_error(value) then return Reply.is_wrong_type(value) and Outcome.HELD_BY_OTHER or value end
  if Value.belongs_to(value, id) then return {value, redis.call('PTTL', lock_key)} end
  if Value.mode(value) then return answer_shared(id, lock_key, fence_key, value) end
  return Outcome.HELD_BY_OTHER
end

return Withdrawal
