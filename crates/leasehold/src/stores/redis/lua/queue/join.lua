-- Adds a claim to the queue. A claim comes again if its reply was lost, and then keeps its position.
--
-- `value` is the lock's, if it is held. cluster/import.rs relies on `Keys::of_waiter` to list every key that joining
-- may create.
local Channel = require 'server.channel'
local Entry = require 'format.entry'
local Front = require 'queue.front'
local Heartbeat = require 'format.heartbeat'
local Keys = require 'format.keys'
local Lifetime = require 'format.lifetime'
local Order = require 'queue.order'
local Queue = require 'queue.queue'
local Reply = require 'server.reply'
local Sweep = require 'queue.sweep'
local Value = require 'format.value'

local Join = {}

local SWEEP_INTERVAL_MS = '1000'

-- Records the heartbeat of the claim's process. Returns the entries of the front, or an error.
local function check_in(queue, wait, heartbeat)
  local field = Heartbeat.FIELD .. wait.process
  local listed, earlier = redis.pcall('LRANGE', queue.front, '0', '-1'), redis.pcall('HGET', queue.alive, field)
  if listed.err then return Queue.failure(listed) end
  if Reply.is_error(earlier) then return Queue.failure(earlier) end
  local set = redis.pcall('SET', queue.side(Keys.HEARD, wait.process), heartbeat, 'PX', wait.window)
  if set.err then return set end
  -- A grant echoes the attempt in this copy. An outdated one would cost the process a refresh.
  if earlier then redis.call('HSET', queue.alive, field, heartbeat) end
  return listed
end

local function change_process(queue, listed, at, process)
  listed[at] = Entry.with_process(listed[at], process)
  if Channel.is_in_cluster(process) then return redis.call('LSET', queue.front, at - 1, listed[at]) end
  -- Only a cluster's user is required to have LSET. Push before popping, or the list would lose its expiry.
  for i = 1, #listed do
    redis.call('RPUSH', queue.front, listed[i])
    redis.call('LPOP', queue.front)
  end
end

-- Returns the position and the join time of a claim that is in the front already.
local function rejoin_front(queue, listed, id, process, heartbeat)
  for i = 1, #listed do
    local entry = listed[i]
    if Entry.claim(entry) == id then
      -- Its process may listen on another channel now, because it has reconnected or the slot has moved.
      if Entry.process(entry) ~= process then change_process(queue, listed, i, process) end
      if Channel.is_in_cluster(process) then
        -- No refresh reaches the new node of a migrating slot, so only this keeps the front from expiring there.
        Front.keep(queue, process, heartbeat)
      else
        redis.call('HSET', queue.alive, Heartbeat.FIELD .. process, heartbeat)
      end
      return i - 1, Entry.joined(entry)
    end
  end
end

-- Returns an error if the queue is full even without its dead claims; and `is_front_taken` as it is afterwards.
local function make_room(queue, listed, wait, value, is_front_taken)
  if #listed + Order.length(queue, wait.limit) < wait.limit then return nil, is_front_taken end
  -- Sweeps of a held lock are rationed, because turning many claims away must be cheap.
  if not value or redis.call('SET', queue.side(Keys.SWEPT), '', 'NX', 'PX', SWEEP_INTERVAL_MS) then
    Sweep.run(queue, listed, wait.process)
    is_front_taken = Front.fill(queue, listed)
  end
  local length = #listed + Order.length(queue, wait.limit)
  local must_wait = value or length > 0
  return must_wait and length >= wait.limit and redis.error_reply('QUEUEFULL ' .. length), is_front_taken
end

-- Both return the claim's position in the queue, or an error.
local function add_to_front(queue, entry, value, process, heartbeat)
  local length = redis.pcall('RPUSH', queue.front, entry)
  if Reply.is_error(length) then return Queue.failure(length) end
  Front.keep(queue, process, heartbeat)
  Queue.mark(queue, value)
  return length - 1
end

local function add_to_order(queue, entry, value, joined, front_length)
  local id = Entry.claim(entry)
  local set = redis.pcall('SET', queue.side(Keys.WAITER, id), Entry.TAG .. entry, 'PX', Lifetime.QUEUE)
  if set.err then return set end
  local added = redis.pcall('ZADD', queue.order, joined, id)
  if Reply.is_error(added) then
    redis.call('DEL', queue.side(Keys.WAITER, id))
    return Queue.failure(added)
  end
  queue.ranks = nil
  redis.call('PEXPIRE', queue.order, Lifetime.QUEUE)
  if value and not Value.has_queue(value) then Queue.mark(queue, value) end
  return front_length + Order.rank(queue, id)
end

-- An earlier join time counts, unless it is in the future, where new claims would keep overtaking it.
local function join_time(lock, earlier)
  return earlier and tonumber(earlier) <= lock.now and earlier or lock.now_text
end

-- Returns the claim's position, from 0, and its join time; or an error.
-- @deferred
function Join.enqueue(queue, claim, value)
  local wait = claim.options.wait
  local heartbeat = Heartbeat.new(queue.lock.now_text, wait)
  queue.is_on_node = claim.is_on_node
  local listed = check_in(queue, wait, heartbeat)
  if listed.err then return listed end
  local is_front_taken = Front.fill(queue, listed)

  local position, joined = rejoin_front(queue, listed, claim.id, wait.process, heartbeat)
  if position then return position, joined end
  joined = Order.rank(queue, claim.id) and Entry.joined(Order.entry(queue, claim.id) or '')
  if wait.limit and not joined then
    local refusal
    refusal, is_front_taken = make_room(queue, listed, wait, value, is_front_taken)
    if refusal then return refusal end
  end

  joined = join_time(queue.lock, joined or wait.since)
  local lease = Lifetime.of_hand_off(claim.ttl)
  local entry = Entry.new(claim.id, wait.process, lease, claim.options.tokens, joined, claim.record)
  if is_front_taken then return add_to_order(queue, entry, value, joined, #listed), joined end
  return add_to_front(queue, entry, value, wait.process, heartbeat), joined
end

return Join
