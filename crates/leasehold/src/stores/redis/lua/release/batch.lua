-- Takes the claims of release.lua through the rules, in their order.
local Front = require 'queue.front'
local Grace = require 'server.grace'
local Keys = require 'format.keys'
local Lock = require 'lock.lock'
local Outcome = require 'release.outcome'
local Queue = require 'queue.queue'
local Replica = require 'server.replica'
local Reply = require 'server.reply'
local Rules = require 'release.rules'
local Tombstone = require 'lock.tombstone'
local Unqueued = require 'shortcut.unqueued'
local Value = require 'format.value'

local Batch = {}

-- Comparing the options with this string is cheaper than decoding them.
local ONLY_HANDED_OFF = '{"waiting":false,"handed_off":true,"tombstone":false}'

local function fence_key_of(index) return KEYS[#ARGV + index] or Keys.fence(KEYS[index]) end

local function read_claim(index)
  local json = string.sub(ARGV[index], Value.PREFIX_BYTES + 1)
  local options = json == '' and {} or json == ONLY_HANDED_OFF and {handed_off = true} or cjson.decode(json)
  return {
    id = Value.claim(ARGV[index]), lock_key = KEYS[index], fence_key = fence_key_of(index),
    has_options = json ~= '', is_waiting = options.waiting, needs_tombstone = options.tombstone,
    has_queued = options.waiting or options.handed_off,
  }
end

-- Nothing may be handed off during the grace, so this deletes the queues. The waiters join again afterwards, with
-- their times of arrival. Returns an error, or nil.
-- @deferred
function Batch.respect_grace(count)
  local left = Grace.left()
  if left == 0 then return nil end
  -- While a slot migrates, a queue may be on the other node. After any other error, there may be a grace.
  if Reply.is_error(left) and string.find(left.err, '^TRYAGAIN') then return left end
  for i = 1, count do
    local side = Keys.beside(fence_key_of(i))
    redis.call('DEL', side(Keys.FRONT), side(Keys.ORDER), side(Keys.ALIVE))
  end
end

-- @deferred
local function leave_queue(claim) Front.leave(Queue.open(Lock.new(claim.lock_key, claim.fence_key)), claim.id) end

local function release_on_master(changes, claim, value)
  local outcome = Rules.release(changes, claim, value)
  if outcome == Outcome.RELEASED then return outcome end
  return Replica.refusal_beside(claim.fence_key) or outcome
end

-- Releases one claim of a batch. `value` is the lock's value from the MGET before the first claim.
local function release_next(changes, claim, value)
  -- MGET reports a key of another type as missing, and an earlier claim may have handed the lock to this one.
  if not value or claim.has_options or changes.is_rewritten[claim.lock_key] then
    value = redis.pcall('GET', claim.lock_key)
  end
  -- Leave first, or the claim could be handed the lock that it is releasing.
  if claim.is_waiting then leave_queue(claim) end
  return release_on_master(changes, claim, value)
end

-- @deferred
local function release_each(changes, count, first_claim)
  local values, claims, replies = redis.call('MGET', unpack(KEYS, 1, count)), {first_claim}, {}
  for i = 1, count do
    local key = KEYS[i]
    if not (changes.is_rewritten[key] or changes.is_freed[key]) and Unqueued.is_held(values[i], ARGV[i]) then
      Rules.free(changes, key)
      replies[i] = Outcome.RELEASED
    else
      claims[i] = claims[i] or read_claim(i)
      replies[i] = release_next(changes, claims[i], values[i])
    end
  end
  Rules.finish(changes)

  for i = 1, count do
    local claim = claims[i]
    if claim and claim.needs_tombstone then
      -- If the tombstone cannot be written, as on a full server, a late request could take the lock. The
      -- error makes the client retry.
      replies[i] = Tombstone.add(Lock.new(claim.lock_key, claim.fence_key), claim.id) or replies[i]
    end
  end
  return replies
end

-- Releases all claims of the call. If there is a single claim, `value` is the value of its lock.
function Batch.release(count, value)
  local changes, claim = Rules.begin(), read_claim(1)
  if count > 1 or claim.is_waiting or claim.needs_tombstone then return release_each(changes, count, claim) end
  local reply = release_on_master(changes, claim, value)
  Rules.finish(changes)
  return reply
end

return Batch
