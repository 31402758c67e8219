-- A waiter that gives up leaves the queue, but keeps the lock if it has been handed that already.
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

-- The lock of the previous claim, with what has been read of it. A batch usually has only one.
local known = nil

-- For a lock that a group has, or another reader or permit holder.
-- @deferred
local function answer_shared(id, lock_key, fence_key, value)
  -- Admitting waiters changes the front and the value.
  known = nil
  local lock = Lock.new(lock_key, fence_key)
  local group = Group.open(lock, value)
  local member, left, expired_grant = Group.find(group, id)
  if member then return {member, left} end
  if expired_grant then Leases.bury(group, expired_grant) end

  -- While it waited, the claim may have kept those behind it from joining the holders. It has left by now, so the
  -- call must not fail here, as it would in a migrating slot.
  local is_ok, _, is_unfinished = pcall(Admit.waiters, Queue.open(lock), group)
  return is_ok and not is_unfinished and Outcome.HELD_BY_OTHER or Outcome.HELD_BY_OTHER_UNFINISHED
end

-- Returns the reply of withdraw.lua for one claim.
function Withdrawal.run(id, lock_key, fence_key)
  if not known or known.key ~= lock_key then
    known = {key = lock_key, fence_key = fence_key, queue = nil, listed = nil, value = nil}
    known.queue = Queue.open(known)
  end
  -- This always writes, so a replica refuses the call before it could confirm a lease. It needs no time.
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
