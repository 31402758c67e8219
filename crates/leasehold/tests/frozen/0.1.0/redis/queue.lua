-- How many more waiters this call may admit beside other holders. With the one that a hand-off admits first,
-- that makes 100.
local admissions_left = 99

-- The queue of one lock; docs/protocol.md describes its keys and messages. Uncontended calls never get here.
-- `now_text` is the time in us, if the caller already has it. `is_basic` omits the operations after
-- `hand_off`: creating them would add a tenth to the cost of waiting for a mutex.
local function queue_of(lock, fence, now_text, is_basic)
  local call, pcall, match, sub = redis.call, redis.pcall, string.match, string.sub
  local key = side_keys(fence)
  -- The first claim is in the list `front`, the others in the sorted set `order`. Release 1 of the protocol
  -- knows only the list and keeps all its claims there. The hash `alive` has the heartbeat of each process
  -- with a claim in the list.
  local front, alive, order = key('queue'), key('alive'), key('order')
  if not now_text then
    local time = call('TIME')
    now_text = time[1] .. sub('00000' .. time[2], -6)
  end
  local now = tonumber(now_text)
  -- Starts every entry and grant message.
  local VERSION = '1 '
  -- Precedes an entry of `order`.
  local WAITER_TAG = 'x '
  -- Precedes a process's name in the fields of `alive`.
  local PROCESS_FIELD = 'p'
  local TOMBSTONE_TTL_MS, NOT_QUEUED = 3600000, -1
  -- Claims dequeued per call, which bounds how long the server is blocked.
  local MAX_DEQUEUED = 500
  -- Captures an entry's join time in us. Numbers of equal length compare like their strings.
  local JOINED = '^1 %x+ %S+ %d+ %d+ (%d+)'
  -- Captures an entry's claim, process, TTL, number of tokens and record.
  local ENTRY = '^1 (%x+) (%S+) (%d+) (%d+) %d+ (.*)$'
  -- The number of claims dequeued so far, and the entries to push back onto the list.
  local dequeued, kept = 0, {}
  -- Cached positions of the first claims in `order`, for users without permission for ZRANK.
  local positions
  -- Cached reachability, by process.
  local reachable = {}
  local queue = {}

  -- Formatting is slow, and most tokens equal the time.
  local function integer(number) return number == now and now_text or string.format('%.0f', number) end
  local function waiter_key(claim) return key('waiter') .. ':' .. claim end
  local function heartbeat_key(process) return key('heard') .. ':' .. process end
  -- Translates WRONGTYPE on one of the queue's keys.
  local function bad_queue(error)
    return sub(error.err, 1, 9) == 'WRONGTYPE' and redis.error_reply('BADQUEUE queue') or error
  end

  -- Returns the last token (if any), the marks after it, and whether the fence is corrupt.
  function queue.last_token()
    local last = pcall('GET', fence)
    if not last then return nil, '', false end
    local digits, marks = match(type(last) == 'string' and last or '', FENCE_FORMAT)
    return tonumber(digits), marks or '', not digits
  end

  -- Returns up-to-date marks for the fence, without an expired tombstone mark.
  function queue.marks_of(marks, has_queue)
    local expires = marks ~= '' and match(marks, '~(%d+)')
    local queue_mark = has_queue and QUEUE_MARK or ''
    if expires and expires * 1000000 > now then return queue_mark .. TOMBSTONE_MARK .. expires end
    return queue_mark
  end

  -- Marks the fence and the lock's value, so that a release or a claim of the lock checks the queue.
  local function mark(value)
    if value and sub(value, 1, 4) == 'lh1:' and sub(value, 37, 37) == ':' then
      call('SETRANGE', lock, '36', QUEUE_MARK)
    end
    local last, marks, is_corrupt = queue.last_token()
    if is_corrupt or sub(marks, 1, 1) == QUEUE_MARK then return end
    local marked = integer(last or 0) .. queue.marks_of(marks, true)
    if last then call('SET', fence, marked, 'KEEPTTL') else call('SET', fence, marked, 'PX', FENCE_TTL_MS) end
  end

  function queue.exists() return call('EXISTS', front, order) > 0 end

  -- An entry is `1 <claim> <process> <ttl ms> <tokens> <since us> <record>`. The name of a process that knows
  -- `order` ends in `:2`.
  local function is_v2(entry) return string.find(entry, '^1 %x+ %S+:2 ') ~= nil end
  local function is_sharded(process) return sub(process, 1, 16) == 'leasehold:shard:' end
  local function process_of(entry) return match(entry, '^1 %x+ (%S+) ') end

  -- The number of subscribers to a process's channel, or nil without the permission.
  local function subscribers(process)
    return pcall('PUBSUB', is_sharded(process) and 'SHARDNUMSUB' or 'NUMSUB', process)[2]
  end

  -- Whether a process is subscribed. If the server will not say, PUBLISH finds out, except in a cluster:
  -- there a message also reaches other nodes, where a stale subscription could receive it uncounted.
  local function is_reachable(process)
    if reachable[process] == nil then
      local count = subscribers(process)
      if count then reachable[process] = count > 0
      else reachable[process] = sub(process, 1, 15) == 'leasehold:push:' end
    end
    return reachable[process]
  end

  -- Dequeues from `order` up to `claim` or the first claim of a live, reachable process, and returns its
  -- entry and heartbeat. Skipped claims rejoin at their old positions if their processes return.
  local function next_in_order(claim)
    while dequeued < MAX_DEQUEUED do
      -- An error has no first element either. A key of the wrong type is reported when a claim joins.
      local first = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', '0', '1')[1]
      if not first then return end
      local entry = call('GET', waiter_key(first))
      -- Without its tag, the entry has the format of the list.
      entry = entry and sub(entry, 3)
      local process = entry and process_of(entry)
      local heartbeat = process and call('GET', heartbeat_key(process))
      dequeued = dequeued + 1
      call('ZREM', order, first)
      call('DEL', waiter_key(first))
      if heartbeat and (first == claim or is_reachable(process)) then return entry, heartbeat end
    end
  end

  -- Moves the first claim of `order` into the list, ahead of release 1 claims that joined later, unless the
  -- list already has a `:2` claim. Returns whether any `:2` claim is waiting.
  local function fill_front(listed, claim)
    for i = 1, #listed do
      if is_v2(listed[i]) then return true end
    end
    -- Clear the processes of earlier claims, or a queue that is never empty would keep them all.
    if not listed[1] and not kept[1] then call('DEL', alive) end
    local entry, heartbeat = next_in_order(claim)
    -- There may be more than one call can take.
    if not entry then return call('EXISTS', order) == 1 end
    local position, joined = #listed + 1, match(entry, JOINED)
    while position > 1 and (match(listed[position - 1], JOINED) or '') > joined do position = position - 1 end
    table.insert(listed, position, entry)
    for _ = position + 1, #listed do call('RPOP', front) end
    for i = position, #listed do call('RPUSH', front, listed[i]) end
    call('HSET', alive, PROCESS_FIELD .. process_of(entry), heartbeat)
    call('PEXPIRE', front, QUEUE_TTL_MS)
    call('PEXPIRE', alive, QUEUE_TTL_MS)
    return true
  end

  -- The position of a claim in `order`, or nil.
  local function rank(claim)
    local reply = pcall('ZRANK', order, claim)
    if type(reply) ~= 'table' then return reply or nil end
    -- Without permission for ZRANK, positions are exact up to 1,000.
    if not positions then
      positions = {}
      local claims = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, 1000)
      for i = 1, #claims do positions[claims[i]] = i - 1 end
    end
    if positions[claim] then return positions[claim] end
    return type(pcall('ZADD', order, 'XX', 'INCR', 0, claim)) == 'string' and 1000 or nil
  end

  -- The length of the queue; exact at least up to `limit`.
  local function length(listed, limit)
    local others = pcall('ZCARD', order)
    if type(others) == 'table' then
      others = #pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, limit)
    end
    return #listed + others
  end

  -- Removes the claims of dead processes, so that a vanished host cannot keep a queue full.
  local function drop_dead(listed, process)
    local is_dead = {[process] = false}
    for i = #listed, 1, -1 do
      local theirs = process_of(listed[i])
      if theirs and is_dead[theirs] == nil then
        local since, window = match(call('HGET', alive, PROCESS_FIELD .. theirs) or '', '^(%d+) (%d+) ')
        is_dead[theirs] = not (since and math.abs(now - since) < window * 1000)
      end
      if theirs and is_dead[theirs] then
        call('LREM', front, -1, listed[i])
        table.remove(listed, i)
      end
    end
    local claims = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, MAX_DEQUEUED)
    for i = 1, #claims do
      local entry = call('GET', waiter_key(claims[i]))
      local theirs = entry and process_of(sub(entry, 3))
      if theirs and is_dead[theirs] == nil then
        is_dead[theirs] = call('EXISTS', heartbeat_key(theirs)) == 0 or not is_reachable(theirs)
      end
      if not theirs or is_dead[theirs] then
        call('ZREM', order, claims[i])
        call('DEL', waiter_key(claims[i]))
      end
    end
  end

  -- Adds a claim to the queue, or finds it there. `value` is the lock's value if it is held. `options.wait`
  -- has:
  -- - process: the channel that receives the grant.
  -- - window: for how many ms the process counts as alive.
  -- - attempt: echoed in the grant.
  -- - limit: the maximum queue length, if any.
  -- - since: the original join time in us, if the claim is rejoining.
  -- Returns the position and the join time, or an error.
  function queue.join(claim, value, options, ttl, record)
    local tokens, wait = options.tokens, options.wait
    local process, window, limit, since = wait.process, wait.window, wait.limit, wait.since
    local heartbeat = now_text .. ' ' .. window .. ' ' .. wait.attempt
    local listed, known = pcall('LRANGE', front, '0', '-1'), pcall('HGET', alive, PROCESS_FIELD .. process)
    if listed.err then return bad_queue(listed) end
    if type(known) == 'table' then return bad_queue(known) end
    local set = pcall('SET', heartbeat_key(process), heartbeat, 'PX', window)
    if set.err then return set end
    -- A grant echoes the attempt stored here. If that is outdated, the client refreshes before accepting it.
    if known then call('HSET', alive, PROCESS_FIELD .. process, heartbeat) end
    local has_v2 = fill_front(listed, claim)
    for i = 1, #listed do
      if sub(listed[i], 3, 34) == claim then
        local channel, rest, joined = match(listed[i], '^1 %x+ (%S+)( %d+ %d+ (%d+) .*)$')
        if channel ~= process then
          -- It joined on another node before the slot moved here, so update its channel.
          call('LSET', front, i - 1, VERSION .. claim .. ' ' .. process .. rest)
        end
        call('HSET', alive, PROCESS_FIELD .. process, heartbeat)
        return i - 1, joined
      end
    end
    local joined = rank(claim) and match(call('GET', waiter_key(claim)) or '', '^%a 1 %x+ %S+ %d+ %d+ (%d+) ')
    if joined then
      since = joined
    elseif limit and length(listed, limit) >= limit then
      -- While the lock is held, sweep at most once a second: rejecting many claims must be cheap.
      if not value or call('SET', key('looked'), '', 'NX', 'PX', 1000) then
        drop_dead(listed, process)
        has_v2 = fill_front(listed, claim)
      end
      local count = length(listed, limit)
      -- With a free lock and an empty queue the claim does not wait: it is about to get the lock.
      if count >= limit and (value or count > 0) then return redis.error_reply('QUEUEFULL ' .. count) end
    end
    if not since or tonumber(since) > now then since = now_text end
    if #ttl > 5 or tonumber(ttl) > 30000 then ttl = '30000' end
    local entry = VERSION .. claim .. ' ' .. process .. ' ' .. ttl .. ' ' .. tokens
      .. ' ' .. since .. ' ' .. record
    if not has_v2 then
      -- Only release 1 claims are waiting, if any.
      local length = pcall('RPUSH', front, entry)
      if type(length) == 'table' then return bad_queue(length) end
      call('HSET', alive, PROCESS_FIELD .. process, heartbeat)
      call('PEXPIRE', front, QUEUE_TTL_MS)
      call('PEXPIRE', alive, QUEUE_TTL_MS)
      mark(value)
      return length - 1, since
    end
    set = pcall('SET', waiter_key(claim), WAITER_TAG .. entry, 'PX', QUEUE_TTL_MS)
    if set.err then return set end
    local added = pcall('ZADD', order, since, claim)
    if type(added) == 'table' then
      call('DEL', waiter_key(claim))
      return bad_queue(added)
    end
    positions = nil
    call('PEXPIRE', order, QUEUE_TTL_MS)
    if value and sub(value, 37, 37) ~= QUEUE_MARK then mark(value) end
    return #listed + rank(claim), since
  end

  -- Returns whether the process is alive, and its latest attempt.
  local function read_heartbeat(heartbeat)
    local since, window, attempt =
      match(type(heartbeat) == 'string' and heartbeat or '', '^(%d+) (%d+) (%d+)$')
    return since and math.abs(now - since) < window * 1000, attempt
  end

  -- Publishes a grant, and returns whether the process received it.
  local function notify(process, claim, token, lease, attempt)
    local grant = VERSION .. claim .. ' ' .. integer(token) .. ' ' .. lease .. ' ' .. attempt .. ' ' .. lock
    local receivers = pcall(is_sharded(process) and 'SPUBLISH' or 'PUBLISH', process, grant)
    reachable[process] = type(receivers) == 'number' and receivers > 0
    return reachable[process]
  end

  -- Hands the lock to the first claim of a reachable process. The lock's key must be free or the caller's to
  -- overwrite. `claim`, if given, is being submitted in this call and needs no message.
  -- Returns the lock's new value, or nil if the key is unchanged or deleted; and whether the call ran out of
  -- budget while skipping dead claims. If the value has a mode, the caller continues with `admit`.
  function queue.hand_off(claim)
    local last, marks, is_corrupt = queue.last_token()
    if is_corrupt then return end
    -- `has_v2`: the first claim of `order`, if any, is known to be in the list.
    local winner, has_v2 = nil, false
    while not winner and dequeued < MAX_DEQUEUED do
      local entry, heartbeat = pcall('LPOP', front), nil
      -- The key has another type: joining and refreshing report that.
      if type(entry) == 'table' then break end
      if entry and not has_v2 and not is_v2(entry) then
        -- Release 1 scripts never refill the list, so a claim in `order` may be older than this one.
        call('LPUSH', front, entry)
        fill_front(call('LRANGE', front, '0', '-1'), claim)
        has_v2, entry = true, call('LPOP', front)
      end
      if entry then
        has_v2 = has_v2 and not is_v2(entry)
        dequeued = dequeued + 1
        heartbeat = pcall('HGET', alive, PROCESS_FIELD .. (process_of(entry) or ''))
      else
        entry, heartbeat = next_in_order(claim)
        if not entry then break end
      end
      local first, process, lease, tokens, record = match(entry, ENTRY)
      local is_alive, attempt = read_heartbeat(heartbeat)
      if type(heartbeat) == 'table' or not process then
        -- The hash has the wrong type, which joining reports; or the entry is left for another version.
        kept[#kept + 1] = entry
        if process then break end
      elseif first == claim or is_alive and is_reachable(process) then
        local token = math.max(now, (last or 0) + 1)
        local same_period = last and period(last) == period(now)
        last = token + tokens - 1
        local listed = queue.exists() and call('LRANGE', front, '0', '-1')
        local more = listed and (fill_front(listed, claim) or listed[1]) or kept[1]
        local fence_text = integer(last) .. queue.marks_of(marks, more)
        local set
        -- Fence first: if memory runs out before the lock is written, only a token is wasted.
        if last > MAX_TOKEN then
          set = {err = 'used up'}
        elseif same_period and period(last) == period(now) then
          set = pcall('SET', fence, fence_text, 'KEEPTTL')
        else
          set = pcall('SET', fence, fence_text, 'PX', integer(FENCE_TTL_MS + (last - now) / 1000))
        end
        local value = 'lh1:' .. first .. (more and QUEUE_MARK or ':') .. integer(token) .. ':' .. record
        if not set.err then set = pcall('SET', lock, value, 'PX', lease) end
        if set.err then
          kept[#kept + 1] = entry
          break
        end
        if first == claim or notify(process, first, token, lease, attempt) then
          winner = value
        else
          call('DEL', lock)
          if not is_v2(entry) then kept[#kept + 1] = entry end
        end
      elseif is_alive and not is_v2(entry) then
        -- A disconnected release 1 process may return, so it keeps its position.
        kept[#kept + 1] = entry
      end
    end
    local is_unfinished = not winner and dequeued >= MAX_DEQUEUED and dequeued > #kept
    for i = #kept, 1, -1 do pcall('LPUSH', front, kept[i]) end
    if kept[1] then
      local expires = call('PTTL', alive)
      call('PEXPIRE', front, expires > 0 and expires or QUEUE_TTL_MS)
      kept = {}
      -- A failed hand-off to the last waiter has cleared the fence's queue mark.
      mark()
    elseif call('EXISTS', front) == 0 then
      call('DEL', alive)
    end
    return winner, is_unfinished and queue.exists()
  end

  if is_basic then return queue end

  -- Takes tokens for a claim that joins other holders. Returns the first, or an error.
  function queue.reserve(tokens, ttl, ballot)
    local last, marks, is_corrupt = queue.last_token()
    local token = math.max(now, (last or 0) + 1)
    if ballot and ballot > (last and last > 0 and last or now - MAX_BALLOT_SKEW_US) then token = ballot end
    local stored = token + tokens - 1
    if is_corrupt or stored > MAX_TOKEN then return redis.error_reply('BADFENCE token') end
    local fence_ttl = math.max(FENCE_TTL_MS, ttl * 2) + math.max(0, (stored - now) / 1000)
    fence_ttl = integer(math.max(fence_ttl, call('PTTL', fence)))
    local set = pcall('SET', fence, integer(stored) .. queue.marks_of(marks, queue.exists()), 'PX', fence_ttl)
    return set.err and set or token
  end

  -- Returns the entry and attempt of the claim that `hand_off` would serve, and leaves it in the list.
  local function peek(claim)
    repeat
      local listed, before = pcall('LRANGE', front, '0', '-1'), dequeued
      if listed.err then return end
      fill_front(listed, claim)
      for _, entry in ipairs(listed) do
        local first, process = match(entry, ENTRY)
        if process then
          local is_alive, attempt = read_heartbeat(pcall('HGET', alive, PROCESS_FIELD .. process))
          if first == claim or is_alive and is_reachable(process) then return entry, attempt end
          if is_v2(entry) or not is_alive then
            call('LREM', front, 1, entry)
            dequeued = dequeued + 1
            -- The next claim of `order` may precede the rest of the list.
            if is_v2(entry) or dequeued >= MAX_DEQUEUED then break end
          end
        end
      end
    until dequeued == before or dequeued >= MAX_DEQUEUED
  end

  -- Adds waiters to the holders, up to the first that is incompatible. `claim` is as for `hand_off`. Returns
  -- whether any claim still waits, and whether the call ran out of budget.
  function queue.admit(group, claim)
    if not queue.exists() then return false, false end
    local entry, attempt = peek(claim)
    local is_unfinished = false
    while entry do
      local first, process, lease, tokens, record = match(entry, ENTRY)
      local prefix = 'lh1:' .. first .. ':'
      if not group.has_room(mode_of(prefix .. '0:' .. record)) then break end
      is_unfinished = admissions_left == 0
      if is_unfinished then break end
      admissions_left = admissions_left - 1
      -- Dequeue first: a full server then allows the other writes.
      call('LREM', front, 1, entry)
      local token = queue.reserve(tokens, lease)
      -- The claim gets this error when it rejoins.
      if type(token) == 'table' then break end
      local undo = group.add(prefix .. integer(token) .. ':' .. record, lease)
      if first ~= claim and not notify(process, first, token, lease, attempt) then undo() end
      entry, attempt = peek(claim)
    end
    is_unfinished = is_unfinished or not entry and dequeued >= MAX_DEQUEUED
    -- A hand-off by release 1 may have cleared the marks.
    if entry or is_unfinished then mark(call('GET', lock)) end
    return entry ~= nil or is_unfinished, is_unfinished
  end

  -- Returns the queue length, the entries of the first `limit` claims and of `claim`, and the number of
  -- entries read. Among the first `checked`, claims of disconnected processes are omitted.
  function queue.view(limit, claim, checked)
    local listed = pcall('LRANGE', front, '0', '-1')
    if listed.err then return 0, {}, 0 end
    local count, wanted = length(listed, 10000), math.max(limit, checked)
    if math.min(count, wanted) > #listed then
      local others = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, wanted - #listed)
      for i = 1, #others do
        local entry = call('GET', waiter_key(others[i]))
        if entry then listed[#listed + 1] = sub(entry, 3) else count = count - 1 end
      end
    end
    local entries, has_claim = {}, false
    for i = 1, #listed do
      local is_claim, process = sub(listed[i], 3, 34) == claim, i <= checked and process_of(listed[i])
      if not is_claim and process and subscribers(process) == 0 then
        count = count - 1
      elseif is_claim or i <= limit then
        entries[#entries + 1], has_claim = listed[i], has_claim or is_claim
      end
    end
    local entry = claim and not has_claim and call('GET', waiter_key(claim))
    if entry then entries[#entries + 1] = sub(entry, 3) end
    return count, entries, #listed
  end

  function queue.leave(claim)
    call('DEL', waiter_key(claim))
    pcall('ZREM', order, claim)
    local listed, left = pcall('LRANGE', front, '0', '-1'), {}
    for i = 1, #listed do
      if sub(listed[i], 3, 34) == claim then
        call('LREM', front, 1, listed[i])
      else
        left[#left + 1] = listed[i]
      end
    end
    if #left < #listed then fill_front(left) end
  end

  -- Blocks a claim for an hour and marks the fence. Returns an error, or nil.
  function queue.add_tombstone(claim)
    local set = pcall('SET', key('gone') .. ':' .. claim, '', 'PX', TOMBSTONE_TTL_MS)
    if set.err then return set end
    local last, marks, is_corrupt = queue.last_token()
    if is_corrupt then return end
    local expires = TOMBSTONE_MARK .. integer(math.floor(now / 1000000) + 3601)
    local marked = integer(last or 0) .. (sub(marks, 1, 1) == QUEUE_MARK and QUEUE_MARK or '') .. expires
    if last then
      set = pcall('SET', fence, marked, 'KEEPTTL')
    else
      set = pcall('SET', fence, marked, 'PX', FENCE_TTL_MS)
    end
    return set.err and set or nil
  end

  function queue.has_tombstone(claim) return call('EXISTS', key('gone') .. ':' .. claim) == 1 end

  -- Records the heartbeat of a process that has claims, and admits those that can enter. Returns the position
  -- of each claim (or NOT_QUEUED) and whether the hand-off is unfinished; or an error.
  function queue.refresh(value, process, window, attempt, claims)
    local ranks, more = {}, false
    for i = 1, #claims do ranks[i] = NOT_QUEUED end
    if not queue.exists() then return ranks, more end
    local heartbeat = now_text .. ' ' .. window .. ' ' .. attempt
    if claims[1] then call('SET', heartbeat_key(process), heartbeat, 'PX', window) end
    local listed = pcall('LRANGE', front, '0', '-1')
    if listed.err then return bad_queue(listed) end
    for i = 1, claims[1] and #listed or 0 do
      if process_of(listed[i]) == process then
        local known = pcall('HSET', alive, PROCESS_FIELD .. process, heartbeat)
        if type(known) == 'table' then return bad_queue(known) end
        break
      end
    end
    local held = value
    if not value then
      if select(3, queue.last_token()) then return redis.error_reply('BADFENCE token') end
      held, more = queue.hand_off()
    end
    local is_shared = held and mode_of(held)
    if is_shared then more = select(2, queue.admit(group_of(lock, fence, held, now))) end
    if is_shared or not value then listed = call('LRANGE', front, '0', '-1') end
    fill_front(listed)
    local positions = {}
    for i = 1, #listed do positions[sub(listed[i], 3, 34)] = i - 1 end
    for i = 1, #claims do
      local claim = claims[i]
      local position = positions[claim]
      if not position and call('PEXPIRE', waiter_key(claim), QUEUE_TTL_MS) == 1 then
        position = rank(claim)
        position = position and position + #listed
      end
      ranks[i] = position or NOT_QUEUED
    end
    call('PEXPIRE', front, QUEUE_TTL_MS)
    call('PEXPIRE', alive, QUEUE_TTL_MS)
    call('PEXPIRE', order, QUEUE_TTL_MS)
    if listed[1] then mark(value or call('GET', lock)) end
    return ranks, more
  end

  return queue
end
