-- Adds claims to the queue.

-- Removes the claims of dead processes, so that a vanished host cannot keep a queue full.
local function drop_dead(queue, listed, process)
  local is_dead = {[process] = false}
  for i = #listed, 1, -1 do
    local theirs = process_of(listed[i])
    if theirs and is_dead[theirs] == nil then
      local since, window = match(call('HGET', queue.alive, PROCESS_FIELD .. theirs) or '', '^(%d+) (%d+) ')
      is_dead[theirs] = not (since and math.abs(queue.now - since) < window * 1000)
    end
    if theirs and is_dead[theirs] then
      call('LREM', queue.front, -1, listed[i])
      table.remove(listed, i)
    end
  end
  local claims = pcall('ZRANGEBYSCORE', queue.order, '-inf', '+inf', 'LIMIT', 0, MAX_DEQUEUED)
  for i = 1, #claims do
    local entry = call('GET', waiter_key(queue, claims[i]))
    local theirs = entry and process_of(sub(entry, 3))
    if theirs and is_dead[theirs] == nil then
      is_dead[theirs] = call('EXISTS', heartbeat_key(queue, theirs)) == 0 or not is_reachable(queue, theirs)
    end
    if not theirs or is_dead[theirs] then remove_from_order(queue, claims[i]) end
  end
end

-- Returns the position and the join time of a claim that is in the list.
local function find_in_front(queue, listed, claim, process, heartbeat)
  for i = 1, #listed do
    if sub(listed[i], 3, 34) == claim then
      local channel, rest, joined = match(listed[i], '^1 %x+ (%S+)( %d+ %d+ (%d+) .*)$')
      if channel ~= process then
        -- It joined on another node before the slot moved here, so update its channel.
        call('LSET', queue.front, i - 1, VERSION .. claim .. ' ' .. process .. rest)
      end
      call('HSET', queue.alive, PROCESS_FIELD .. process, heartbeat)
      return i - 1, joined
    end
  end
end

-- Both return the claim's position in their key, or an error.
local function add_to_front(queue, entry, value, process, heartbeat)
  local count = pcall('RPUSH', queue.front, entry)
  if type(count) == 'table' then return bad_queue(count) end
  keep_front(queue, process, heartbeat)
  mark(queue, value)
  return count - 1
end

local function add_to_order(queue, entry, value, claim, since)
  local set = pcall('SET', waiter_key(queue, claim), WAITER_TAG .. entry, 'PX', QUEUE_TTL_MS)
  if set.err then return set end
  local added = pcall('ZADD', queue.order, since, claim)
  if type(added) == 'table' then
    call('DEL', waiter_key(queue, claim))
    return bad_queue(added)
  end
  queue.positions = nil
  call('PEXPIRE', queue.order, QUEUE_TTL_MS)
  if value and sub(value, 37, 37) ~= QUEUE_MARK then mark(queue, value) end
  return rank(queue, claim)
end

-- Adds a claim to the queue, or finds it there. `value` is the lock's value if it is held. `options.wait`
-- has:
-- - process: the channel that receives the grant.
-- - window: for how many ms the process counts as alive.
-- - attempt: echoed in the grant.
-- - limit: the maximum queue length, if any.
-- - since: the original join time in us, if the claim is rejoining.
-- Returns the position and the join time, or an error.
function Queue:join(claim, value, options, ttl, record)
  local wait = options.wait
  self.is_node = options.node or options.ballot
  local process, limit, since = wait.process, wait.limit, wait.since
  local heartbeat = self.now_text .. ' ' .. wait.window .. ' ' .. wait.attempt
  local field = PROCESS_FIELD .. process
  local listed, known = pcall('LRANGE', self.front, '0', '-1'), pcall('HGET', self.alive, field)
  if listed.err then return bad_queue(listed) end
  if type(known) == 'table' then return bad_queue(known) end
  local set = pcall('SET', heartbeat_key(self, process), heartbeat, 'PX', wait.window)
  if set.err then return set end
  -- A grant echoes the attempt stored here. If that is outdated, the client refreshes before accepting it.
  if known then call('HSET', self.alive, field, heartbeat) end
  local is_front_taken = fill_front(self, listed, claim)
  local position, joined = find_in_front(self, listed, claim, process, heartbeat)
  if position then return position, joined end
  joined = rank(self, claim)
    and match(call('GET', waiter_key(self, claim)) or '', '^%a 1 %x+ %S+ %d+ %d+ (%d+) ')
  if joined then
    since = joined
  elseif limit and length(self, listed, limit) >= limit then
    -- While the lock is held, sweep at most once a second: rejecting many claims must be cheap.
    if not value or call('SET', self.key('looked'), '', 'NX', 'PX', 1000) then
      drop_dead(self, listed, process)
      is_front_taken = fill_front(self, listed, claim)
    end
    local count = length(self, listed, limit)
    -- With a free lock and an empty queue the claim does not wait: it is about to get the lock.
    if count >= limit and (value or count > 0) then return redis.error_reply('QUEUEFULL ' .. count) end
  end
  if not since or tonumber(since) > self.now then since = self.now_text end
  if #ttl > 5 or tonumber(ttl) > 30000 then ttl = '30000' end
  -- Formatting is slow.
  local tokens = options.tokens == 1 and '1' or options.tokens
  local entry = VERSION .. claim .. ' ' .. process .. ' ' .. ttl .. ' ' .. tokens
    .. ' ' .. since .. ' ' .. record
  if not is_front_taken then return add_to_front(self, entry, value, process, heartbeat), since end
  position = add_to_order(self, entry, value, claim, since)
  return type(position) == 'table' and position or #listed + position, since
end

