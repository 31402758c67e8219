-- When the period of a token began: a quarter of an hour, whose tokens have the same first seven digits. The first grant of
-- each sets the expiry of the fence; the others keep it, which is cheaper.
local function period(token) return token - token % 1000000000 end

-- How long the keys of a queue last, in ms, if none of its processes refreshes them.
local LASTS = 60000

-- The queue of one lock: docs/protocol.md describes its keys and messages. Calls about free locks do not come here. `text` is
-- the time in us, if it was asked for already.
-- The fence of a lock that has a queue has a ! after its digits, and the lock's value has one after the claim id. A fence may
-- go on with ~ and a time in seconds: until then there may be tombstones. A plain fence says that there is neither.
local function queue_of(lock, fence, text)
  local call, pcall, match, sub = redis.call, redis.pcall, string.match, string.sub
  local at = string.find(fence, '}:fence:', 1, true)
  local before, after = sub(fence, 1, at), sub(fence, at + 8)
  local function key(kind) return before .. ':' .. kind .. ':' .. after end
  -- The first claim of the queue is in the list `front`, all others are in the sorted set `order`. Release 1 of the protocol
  -- knows only the list, and has all of its claims there. A process is in the hash `alive` if it has a claim in the list.
  local front, alive, order = key('queue'), key('alive'), key('order')
  if not text then
    local time = call('TIME')
    text = time[1] .. sub('00000' .. time[2], -6)
  end
  local now = tonumber(text)
  -- The most claims taken from the queue in one call, which bounds how long other clients of the server wait.
  local MOST = 500
  -- When the claim of an entry joined, in us: numbers of as many digits compare as their texts do.
  local JOINED = '^1 %x+ %S+ %d+ %d+ (%d+)'
  -- How many were taken so far, and those of the list that are to go back to its beginning.
  local taken, kept = 0, {}
  -- The places of the first claims in the order, for users who may not ask for one.
  local places
  -- Whether each process that was looked at can be reached.
  local reachable = {}
  local queue = {}

  local function whole(number) return string.format('%.0f', number) end
  local function waiter_key(claim) return key('waiter') .. ':' .. claim end
  local function heard_key(process) return key('heard') .. ':' .. process end
  -- The error for a key of the queue that holds something else.
  local function bad_queue(error)
    return sub(error.err, 1, 9) == 'WRONGTYPE' and redis.error_reply('BADQUEUE line') or error
  end

  -- The last token, if known; the marks after it; and whether the key holds something else.
  function queue.last_token()
    local last = pcall('GET', fence)
    if not last then return nil, '', false end
    local digits, marks = match(type(last) == 'string' and last or '', '^(%d+)(!?~?%d*)$')
    return tonumber(digits), marks or '', not digits
  end

  -- The marks as they are to be now: ! if there is a queue, and until when there may be tombstones.
  function queue.marks_of(marks, has_queue)
    local ends = marks ~= '' and match(marks, '~(%d+)')
    if ends and ends * 1000000 > now then return (has_queue and '!~' or '~') .. ends end
    return has_queue and '!' or ''
  end

  -- Marks the fence and the lock's value, so that a release or a claim of the lock checks the queue.
  local function mark(value)
    if value and sub(value, 1, 4) == 'lh1:' and sub(value, 37, 37) == ':' then call('SETRANGE', lock, 36, '!') end
    local last, marks, strange = queue.last_token()
    if strange or sub(marks, 1, 1) == '!' then return end
    local marked = whole(last or 0) .. queue.marks_of(marks, true)
    if last then call('SET', fence, marked, 'KEEPTTL') else call('SET', fence, marked, 'PX', 90000000) end
  end

  function queue.exists() return call('EXISTS', front, order) > 0 end

  -- An entry is `1 <claim> <process> <ttl ms> <tokens> <since us> <record>`. Processes that know `order` end in `:2`.
  local function is_ours(entry) return string.find(entry, '^1 %x+ %S+:2 ') ~= nil end
  local function process_of(entry) return match(entry, '^1 %x+ (%S+) ') end

  -- How many connections listen at a process's channel; nothing if the user may not ask.
  local function listeners(process)
    return pcall('PUBSUB', sub(process, 1, 16) == 'leasehold:shard:' and 'SHARDNUMSUB' or 'NUMSUB', process)[2]
  end

  -- Whether somebody listens at a process's channel, if the server tells; else PUBLISH will. A message in a cluster goes to other
  -- nodes too, also to one that the process listens at no more: there it must be known.
  local function listens(process)
    if reachable[process] == nil then
      local count = listeners(process)
      if count then reachable[process] = count > 0
      else reachable[process] = sub(process, 1, 15) == 'leasehold:push:' end
    end
    return reachable[process]
  end

  -- Takes claims out of the order up to the first whose process is alive and can be reached, or which is `claim`. Returns its
  -- entry and when its process was heard of. The others join anew, at their places, if their processes come back.
  local function next_in_order(claim)
    while taken < MOST do
      -- An error has no first entry either: a key of another type is reported when a claim joins.
      local first = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, 1)[1]
      if not first then return end
      local entry = call('GET', waiter_key(first))
      -- Without the letter of its mode it is what stands in the list.
      entry = entry and sub(entry, 3)
      local process = entry and process_of(entry)
      local heard = process and call('GET', heard_key(process))
      taken = taken + 1
      call('ZREM', order, first)
      call('DEL', waiter_key(first))
      if heard and (first == claim or listens(process)) then return entry, heard end
    end
  end

  -- Moves the first claim of the order to the list, unless one that came from there is in it, before the claims of release 1 that
  -- joined later. Returns whether any claim waits that knows the order.
  local function fill_front(listed, claim)
    for i = 1, #listed do
      if is_ours(listed[i]) then return true end
    end
    -- Clear the processes of earlier claims, or a queue that is never empty would keep them all.
    if not listed[1] and not kept[1] then call('DEL', alive) end
    local entry, heard = next_in_order(claim)
    -- There may be more than one call can take.
    if not entry then return call('EXISTS', order) == 1 end
    local place, joined = #listed + 1, match(entry, JOINED)
    while place > 1 and (match(listed[place - 1], JOINED) or '') > joined do place = place - 1 end
    table.insert(listed, place, entry)
    for _ = place + 1, #listed do call('RPOP', front) end
    for i = place, #listed do call('RPUSH', front, listed[i]) end
    call('HSET', alive, 'p' .. process_of(entry), heard)
    call('PEXPIRE', front, LASTS)
    call('PEXPIRE', alive, LASTS)
    return true
  end

  -- How many of the order come before a claim; nothing if it is not there.
  local function rank(claim)
    local answer = pcall('ZRANK', order, claim)
    if type(answer) ~= 'table' then return answer or nil end
    -- A user without that right learns of places up to 1,000.
    if not places then
      places = {}
      local claims = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, 1000)
      for i = 1, #claims do places[claims[i]] = i - 1 end
    end
    if places[claim] then return places[claim] end
    return type(pcall('ZADD', order, 'XX', 'INCR', 0, claim)) == 'string' and 1000 or nil
  end

  -- How many claims wait, as far as `limit` needs to know.
  local function length(listed, limit)
    local others = pcall('ZCARD', order)
    if type(others) == 'table' then others = #pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, limit) end
    return #listed + others
  end

  -- Takes out claims of processes that are gone, or a host that vanished would keep others out of a full queue.
  local function drop_dead(listed, process)
    local is_dead = {[process] = false}
    for i = #listed, 1, -1 do
      local theirs = process_of(listed[i])
      if theirs and is_dead[theirs] == nil then
        local since, window = match(call('HGET', alive, 'p' .. theirs) or '', '^(%d+) (%d+) ')
        is_dead[theirs] = not (since and math.abs(now - since) < window * 1000)
      end
      if theirs and is_dead[theirs] then
        call('LREM', front, -1, listed[i])
        table.remove(listed, i)
      end
    end
    local claims = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, MOST)
    for i = 1, #claims do
      local entry = call('GET', waiter_key(claims[i]))
      local theirs = entry and process_of(sub(entry, 3))
      if theirs and is_dead[theirs] == nil then
        is_dead[theirs] = call('EXISTS', heard_key(theirs)) == 0 or not listens(theirs)
      end
      if not theirs or is_dead[theirs] then
        call('ZREM', order, claims[i])
        call('DEL', waiter_key(claims[i]))
      end
    end
  end

  -- Puts a claim in the queue, or finds it there. `value` is that of the lock, if somebody has it. `wish` is how many tokens,
  -- process, ms that it counts as alive, attempt, the longest queue or -, and since when the claim waits (0: from now on).
  -- Returns how many are ahead and since when it waits; or an error.
  function queue.join(claim, value, wish, ttl, record)
    local tokens, process, window, attempt, limit, since = match(wish, '^(%d+) (%S+) (%d+) (%d+) (%S+) (%d+)$')
    local heard = text .. ' ' .. window .. ' ' .. attempt
    local listed, noted = pcall('LRANGE', front, 0, -1), pcall('HGET', alive, 'p' .. process)
    if listed.err then return bad_queue(listed) end
    if type(noted) == 'table' then return bad_queue(noted) end
    local set = pcall('SET', heard_key(process), heard, 'PX', window)
    if set.err then return set end
    -- A grant names the attempt noted here. The client refreshes all its waiters before it accepts one of an older attempt.
    if noted then call('HSET', alive, 'p' .. process, heard) end
    local has_ours = fill_front(listed, claim)
    for i = 1, #listed do
      if sub(listed[i], 3, 34) == claim then
        local caller, rest, joined = match(listed[i], '^1 %x+ (%S+)( %d+ %d+ (%d+) .*)$')
        if caller ~= process then
          -- It joined at another node, before the slot came to this one: from now on its messages come here.
          call('LSET', front, i - 1, '1 ' .. claim .. ' ' .. process .. rest)
        end
        call('HSET', alive, 'p' .. process, heard)
        return i - 1, joined
      end
    end
    local joined = rank(claim) and match(call('GET', waiter_key(claim)) or '', '^%a 1 %x+ %S+ %d+ %d+ (%d+) ')
    if joined then
      since = joined
    elseif limit ~= '-' and length(listed, limit) >= tonumber(limit) then
      -- Behind a holder once a second at most: to turn many away must cost little.
      if not value or call('SET', key('looked'), '', 'NX', 'PX', 1000) then
        drop_dead(listed, process)
        has_ours = fill_front(listed, claim)
      end
      local count = length(listed, limit)
      -- If the lock is free and nobody is left, the claim does not wait: it is about to be handed the lock.
      if count >= tonumber(limit) and (value or count > 0) then return redis.error_reply('QUEUEFULL ' .. count) end
    end
    if since == '0' or tonumber(since) > now then since = text end
    if #ttl > 5 or tonumber(ttl) > 30000 then ttl = '30000' end
    local entry = '1 ' .. claim .. ' ' .. process .. ' ' .. ttl .. ' ' .. tokens .. ' ' .. since .. ' ' .. record
    if not has_ours then
      -- Nobody waits but claims of release 1, if any.
      local length = pcall('RPUSH', front, entry)
      if type(length) == 'table' then return bad_queue(length) end
      call('HSET', alive, 'p' .. process, heard)
      call('PEXPIRE', front, LASTS)
      call('PEXPIRE', alive, LASTS)
      mark(value)
      return length - 1, since
    end
    -- The letter is the mode: x, for the lock alone. Scripts grant a mode that they do not know as if it were x.
    set = pcall('SET', waiter_key(claim), 'x ' .. entry, 'PX', LASTS)
    if set.err then return set end
    local added = pcall('ZADD', order, since, claim)
    if type(added) == 'table' then
      call('DEL', waiter_key(claim))
      return bad_queue(added)
    end
    places = nil
    call('PEXPIRE', order, LASTS)
    if value and sub(value, 37, 37) ~= '!' then mark(value) end
    return #listed + rank(claim), since
  end

  -- Hands the lock, whose key is free or the caller's to overwrite, to the first claim whose process can be reached; `claim`, if given, is being
  -- presented in this very call and needs no message. Returns the claim that has it, or nothing: then the key is as it was, or
  -- gone. Second, whether claims of dead processes were taken out, and more claims are left than one call looks at.
  function queue.hand_over(claim)
    local last, marks, strange = queue.last_token()
    if strange then return end
    -- Whether the first claim of the order, if there is any, is known to be in the list.
    local winner, has_ours = nil, false
    while not winner and taken < MOST do
      local entry, heard = pcall('LPOP', front), nil
      -- The key has another type: joining and refreshing report that.
      if type(entry) == 'table' then break end
      if entry and not has_ours and not is_ours(entry) then
        -- Scripts of release 1 take claims from the list and add none: one of the order may have joined before this one.
        call('LPUSH', front, entry)
        fill_front(call('LRANGE', front, 0, -1), claim)
        has_ours, entry = true, call('LPOP', front)
      end
      if entry then
        has_ours = has_ours and not is_ours(entry)
        taken = taken + 1
        heard = pcall('HGET', alive, 'p' .. (process_of(entry) or ''))
      else
        entry, heard = next_in_order(claim)
        if not entry then break end
      end
      local first, process, lease, tokens, theirs = match(entry, '^1 (%x+) (%S+) (%d+) (%d+) %d+ (.*)$')
      local since, window, attempt = match(type(heard) == 'string' and heard or '', '^(%d+) (%d+) (%d+)$')
      local is_alive = since and math.abs(now - since) < window * 1000
      if type(heard) == 'table' or not process then
        -- The hash has another type, which joining reports; or the entry has another version, and stays for its scripts.
        kept[#kept + 1] = entry
        if process then break end
      elseif first == claim or is_alive and listens(process) then
        local token = math.max(now, (last or 0) + 1)
        local same_period = last and period(last) == period(now)
        last = token + tokens - 1
        fill_front(call('LRANGE', front, 0, -1), claim)
        local more = kept[1] ~= nil or queue.exists()
        local fence_text = whole(last) .. queue.marks_of(marks, more)
        local set
        -- The fence first: if there is no memory for the lock, a number is lost and nothing else.
        if last > 9007199254740991 then
          set = {err = 'used up'}
        elseif same_period and period(last) == period(now) then
          set = pcall('SET', fence, fence_text, 'KEEPTTL')
        else
          set = pcall('SET', fence, fence_text, 'PX', whole(90000000 + (last - now) / 1000))
        end
        if not set.err then
          set = pcall('SET', lock, 'lh1:' .. first .. (more and '!' or ':') .. whole(token) .. ':' .. theirs, 'PX', lease)
        end
        if set.err then
          kept[#kept + 1] = entry
          break
        end
        local reached = first == claim
        if not reached then
          local grant = '1 ' .. first .. ' ' .. whole(token) .. ' ' .. lease .. ' ' .. attempt .. ' ' .. lock
          local ears = pcall(sub(process, 1, 16) == 'leasehold:shard:' and 'SPUBLISH' or 'PUBLISH', process, grant)
          reached = type(ears) == 'number' and ears > 0
        end
        if reached then
          winner = first
        else
          reachable[process] = false
          call('DEL', lock)
          if not is_ours(entry) then kept[#kept + 1] = entry end
        end
      elseif is_alive and not is_ours(entry) then
        -- Nobody listens just now, but a process of release 1 may come back: it keeps its place.
        kept[#kept + 1] = entry
      end
    end
    local is_unfinished = not winner and taken >= MOST and taken > #kept
    for i = #kept, 1, -1 do pcall('LPUSH', front, kept[i]) end
    if kept[1] then
      local ends = call('PTTL', alive)
      call('PEXPIRE', front, ends > 0 and ends or 60000)
      kept = {}
      -- Perhaps it was tried as the last one, and the fence now says that there is no queue.
      mark()
    elseif call('EXISTS', front) == 0 then
      call('DEL', alive)
    end
    return winner, is_unfinished and queue.exists()
  end

  -- How many claims wait, the entries of the first `most` and of `claim`, and how many entries were read. Among the first `checked`,
  -- claims of processes that have no connection are left out.
  function queue.view(most, claim, checked)
    local listed = pcall('LRANGE', front, 0, -1)
    if listed.err then return 0, {}, 0 end
    local count, wanted = length(listed, 10000), math.max(most, checked)
    if math.min(count, wanted) > #listed then
      local others = pcall('ZRANGEBYSCORE', order, '-inf', '+inf', 'LIMIT', 0, wanted - #listed)
      for i = 1, #others do
        local entry = call('GET', waiter_key(others[i]))
        if entry then listed[#listed + 1] = sub(entry, 3) else count = count - 1 end
      end
    end
    local entries, is_there = {}, false
    for i = 1, #listed do
      local is_claim, process = sub(listed[i], 3, 34) == claim, i <= checked and process_of(listed[i])
      if not is_claim and process and listeners(process) == 0 then
        count = count - 1
      elseif is_claim or i <= most then
        entries[#entries + 1], is_there = listed[i], is_there or is_claim
      end
    end
    local entry = claim and not is_there and call('GET', waiter_key(claim))
    if entry then entries[#entries + 1] = sub(entry, 3) end
    return count, entries, #listed
  end

  -- Takes a claim out of the queue.
  function queue.leave(claim)
    call('DEL', waiter_key(claim))
    pcall('ZREM', order, claim)
    local listed, left = pcall('LRANGE', front, 0, -1), {}
    for i = 1, #listed do
      if sub(listed[i], 3, 34) == claim then call('LREM', front, 1, listed[i]) else left[#left + 1] = listed[i] end
    end
    if #left < #listed then fill_front(left) end
  end

  -- Forbids a claim for an hour, and says so on the fence. Returns an error, or nothing.
  function queue.forbid(claim)
    local set = pcall('SET', key('gone') .. ':' .. claim, '', 'PX', 3600000)
    if set.err then return set end
    local last, marks, strange = queue.last_token()
    if strange then return end
    local ends = '~' .. whole(math.floor(now / 1000000) + 3601)
    local marked = whole(last or 0) .. (sub(marks, 1, 1) == '!' and '!' or '') .. ends
    if last then set = pcall('SET', fence, marked, 'KEEPTTL') else set = pcall('SET', fence, marked, 'PX', 90000000) end
    return set.err and set or nil
  end

  function queue.is_forbidden(claim) return call('EXISTS', key('gone') .. ':' .. claim) == 1 end

  -- A process is heard of, if it has claims, and a free lock is handed on. Returns how many are ahead of each claim (-1: it does not wait),
  -- and whether claims are left that the hand-over did not look at; or an error.
  function queue.refresh(value, process, window, attempt, claims)
    local ranks, more = {}, false
    for i = 1, #claims do ranks[i] = -1 end
    if not queue.exists() then return ranks, more end
    local heard = text .. ' ' .. window .. ' ' .. attempt
    if claims[1] then call('SET', heard_key(process), heard, 'PX', window) end
    local listed = pcall('LRANGE', front, 0, -1)
    if listed.err then return bad_queue(listed) end
    for i = 1, claims[1] and #listed or 0 do
      if process_of(listed[i]) == process then
        local noted = pcall('HSET', alive, 'p' .. process, heard)
        if type(noted) == 'table' then return bad_queue(noted) end
        break
      end
    end
    if not value then
      if select(3, queue.last_token()) then return redis.error_reply('BADFENCE token') end
      local _, left = queue.hand_over()
      more = left
      listed = call('LRANGE', front, 0, -1)
    end
    fill_front(listed)
    local places = {}
    for i = 1, #listed do places[sub(listed[i], 3, 34)] = i - 1 end
    for i = 1, #claims do
      local claim = claims[i]
      local place = places[claim]
      if not place and call('PEXPIRE', waiter_key(claim), LASTS) == 1 then
        place = rank(claim)
        place = place and place + #listed
      end
      ranks[i] = place or -1
    end
    call('PEXPIRE', front, LASTS)
    call('PEXPIRE', alive, LASTS)
    call('PEXPIRE', order, LASTS)
    if listed[1] then mark(value or call('GET', lock)) end
    return ranks, more
  end

  return queue
end
