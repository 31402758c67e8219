-- Deals with what earlier requests have left behind: a tombstone for this claim, and waiters.
local BehindWaiter = require 'shortcut.behind_waiter'
local Fence = require 'format.fence'
local Front = require 'queue.front'
local HandOff = require 'queue.hand_off'
local Join = require 'queue.join'
local Keys = require 'format.keys'
local Queue = require 'queue.queue'
local Reply = require 'server.reply'
local Tombstone = require 'lock.tombstone'

local History = {}

-- Returns whether there is no fence, no queue and no tombstone for the claim. A missing fence may have been
-- evicted with its marks, so the keys themselves are checked.
local function is_new_name(claim, lock)
  local side = Keys.beside(lock.fence_key)
  return redis.call('EXISTS', lock.fence_key, side(Keys.FRONT), side(Keys.ORDER), side(Keys.TOMBSTONE, claim.id)) == 0
end

-- Hands a free lock to its waiters, which come before a new claim. Expiry runs no script, so a lock can be
-- free while claims wait. Returns an error, or nil.
-- @deferred
local function serve_waiters(claim, queue)
  if claim.options.wait then
    -- Join before the hand-off: a claim that returns to its old position may itself be the first.
    local position = Join.enqueue(queue, claim, nil)
    if Reply.is_error(position) then return position end
  end
  -- If no waiter is found, this claim goes on to take the lock. It must leave the queue, or its entry would
  -- be handed the lock a second time.
  if not HandOff.run(queue) then Front.leave(queue, claim.id) end
end

-- @deferred
local function consult_keys(claim, lock)
  local last_token, marks, is_corrupt = Fence.parse(redis.pcall('GET', lock.fence_key))
  if is_corrupt then return redis.error_reply(Reply.CORRUPT_FENCE) end
  local may_be_withdrawn = not last_token or Fence.has_tombstones(Fence.updated_marks(marks, false, lock.now))
  if may_be_withdrawn and Tombstone.exists(lock.fence_key, claim.id) then return redis.error_reply(Reply.WITHDRAWN) end

  local queue = Queue.open(lock, claim.id)
  local has_queue = Queue.exists(queue)
  if has_queue and not lock.value then
    local failure = serve_waiters(claim, queue)
    if failure then return failure end
    lock.value = redis.pcall('GET', lock.key)
    last_token, marks = Fence.parse(redis.pcall('GET', lock.fence_key))
    has_queue = Queue.exists(queue)
  end
  lock.last_token, lock.marks = last_token, Fence.updated_marks(marks, has_queue, lock.now)
end

-- Handles a claim whose fence is missing or not bare. Returns the reply, or else brings `lock` up to date.
-- @deferred
function History.settle(claim, lock, fence)
  if not fence and is_new_name(claim, lock) then return nil end

  local marks = Fence.marks_if_queued(fence)
  local reply = marks and claim.options.wait and BehindWaiter.join(claim, lock, marks)
  if reply then return reply end

  lock.value = redis.pcall('GET', lock.key)
  -- There is no tombstone, and no free lock to give to a waiter.
  if lock.value and marks == Fence.QUEUE_MARK then return nil end
  return consult_keys(claim, lock)
end

return History
