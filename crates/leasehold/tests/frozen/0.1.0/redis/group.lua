
-- The readers or permit holders of one lock, whose `value` must have a mode. `now_us` is the time, if the
-- caller already has it.
--
-- The first holder has the lock's key to itself, like an exclusive one. When a second joins, the key passes
-- to a group, and expires with the longest lease. A member's value has the format of a lock's value.
--
-- Calls for exclusive claims admit members too, so only what a member does for itself may depend on the
-- permissions that exclusive locks do not need.
local function group_of(lock, fence, value, now_us)
  local call, pcall, match, sub = redis.call, redis.pcall, string.match, string.sub
  local key = side_keys(fence)
  -- A hash of the members' values by claim, and a sorted set of their grants by expiry time in ms.
  local members, leases = key('members'), key('leases')
  -- The field of `members` that holds `<group id> <permits taken>`.
  local SUMMARY = 'group'
  -- Both keys outlive the lock by this much, so that they never expire first.
  local MARGIN_MS = 1000
  local PURGE_BATCH = 100

  local function integer(number) return string.format('%.0f', number) end
  local function read_clock()
    local time = call('TIME')
    return time[1] * 1000 + math.floor(time[2] / 1000)
  end
  -- `lh1:<claim>:<token>:`, which is what a renewal sends.
  local function grant_of(holder) return sub(holder, 1, 36) .. ':' .. match(holder, '^%d+:', 38) end
  local function permits(holder) return tonumber(match(mode_of(holder) or '', '^p(%d+)')) or 0 end

  local now = now_us and math.floor(now_us / 1000) or read_clock()
  local now_text = integer(now)
  local is_formed = mode_of(value) == GROUP
  -- The permits taken: 0 for readers. It is nil if one of the group's keys was evicted or overwritten. All
  -- members are then lost, and nobody enters until the lock's key expires.
  local taken
  -- The TTLs that `save_extensions` will write, by grant.
  local extensions = {}
  local group = {}

  if is_formed then
    -- While the slot migrates, a command with several keys fails unless all of them are on this node.
    local summary = call('EXISTS', members, leases) == 2 and call('TYPE', leases).ok == 'zset'
      and pcall('HGET', members, SUMMARY)
    if type(summary) == 'string' and sub(summary, 1, 32) == claim_of(value) then
      taken = tonumber(sub(summary, 34))
    end
  else
    taken = permits(value)
  end

  -- Grants and expiry times of the unexpired members, earliest first.
  local function live(limit)
    return call('ZRANGEBYSCORE', leases, now_text, '+inf', 'WITHSCORES', 'LIMIT', '0', limit)
  end

  local function save_summary() call('HSET', members, SUMMARY, claim_of(value) .. ' ' .. taken) end

  -- A full server allows PEXPIRE, and after it any other write of the script.
  local function expire_in(ms)
    local longer = integer(ms + MARGIN_MS)
    call('PEXPIRE', members, longer)
    call('PEXPIRE', leases, longer)
    -- PEXPIRE with a very short time could delete the key in the middle of the script.
    call('SET', lock, call('GET', lock), 'PX', integer(math.max(ms, 1)))
  end

  -- The longest remaining lease, even if the expiry of the lock's key was removed externally.
  local function longest()
    local left = call('PTTL', lock)
    return left >= 0 and left or call('PTTL', leases)
  end

  -- Frees the share of a grant, if it has one. Another member must remain.
  local function drop(grant)
    if call('ZREM', leases, grant) == 0 then return end
    local claim = claim_of(grant)
    taken = taken - permits(call('HGET', members, claim) or '')
    save_summary()
    -- A value without a lease counts for nothing.
    pcall('HDEL', members, claim)
  end

  -- Drops a batch of expired members, and returns whether there may be more.
  local function purge()
    local expired = call('ZRANGEBYSCORE', leases, '-inf', '(' .. now_text, 'LIMIT', '0', PURGE_BATCH)
    for i = 1, #expired do drop(expired[i]) end
    return #expired == PURGE_BATCH
  end

  -- Turns the only holder into the first member. The lock is written last, so a failure changes nothing.
  local function form()
    local holder, left = call('GET', lock), call('PTTL', lock)
    local label = taken == 0 and 'readers' or 'permit holders'
    value = 'lh1:' .. sub(redis.sha1hex(holder), 1, 32) .. match(holder, '^[:!]%d+:', 37)
      .. with_mode('{"label":"' .. label .. '"}', GROUP)
    -- An earlier group may have lost the lock.
    call('DEL', members, leases)
    -- `now` precedes the PTTL, and would shorten the lease.
    call('ZADD', leases, integer(read_clock() + left), grant_of(holder))
    call('HSET', members, claim_of(holder), holder)
    save_summary()
    call('SET', lock, value, 'KEEPTTL')
    is_formed = true
  end

  -- Whether a claim of this mode (nil if exclusive) is compatible with all holders.
  function group.has_room(mode)
    if not taken or not mode then return false end
    local count, limit = match(mode, '^p(%d+)-(%d+)$')
    if not (mode == SHARED and taken == 0 or count and taken > 0) then return false end
    local function fits() return not count or taken + count <= tonumber(limit) end
    if not is_formed then return fits() and call('PTTL', lock) >= 0 end
    -- The key may outlast the last lease by a moment.
    if not live('1')[1] then return false end
    repeat until not purge() or fits()
    return fits()
  end

  -- Adds a member. Returns a function that undoes this.
  function group.add(member, ttl)
    if not is_formed then form() end
    local claim, left = claim_of(member), longest()
    expire_in(math.max(left, ttl))
    local expired = call('HGET', members, claim)
    if expired then drop(grant_of(expired)) end
    taken = taken + permits(member)
    save_summary()
    call('HSET', members, claim, member)
    call('ZADD', leases, integer(now + ttl), grant_of(member))
    return function()
      drop(grant_of(member))
      expire_in(left)
    end
  end

  -- The value and remaining ms of a claim that holds the lock.
  function group.find(claim)
    if not is_formed then
      if claim == claim_of(value) then return value, call('PTTL', lock) end
      return nil
    end
    local member = taken and call('HGET', members, claim)
    local left = member and (call('ZSCORE', leases, grant_of(member)) or 0) - now
    if left and left >= 0 then return member, left end
    return nil
  end

  -- Gives a holder a value with another token, keeping its lease.
  function group.update(old, new)
    if not is_formed then return call('SET', lock, new, 'KEEPTTL') end
    call('ZADD', leases, call('ZSCORE', leases, grant_of(old)), grant_of(new))
    call('ZREM', leases, grant_of(old))
    call('HSET', members, claim_of(new), new)
  end

  -- Removes a member. Returns whether the lock is still held.
  function group.remove(member)
    local grant, last = grant_of(member), call('ZRANGE', leases, '-2', '-1', 'WITHSCORES')
    local expires = last[#last - 1] == grant and (last[#last - 2] or 0) or last[#last]
    if expires - now < 0 then
      call('DEL', lock, members, leases)
      return false
    end
    drop(grant)
    expire_in(expires - now)
    return true
  end

  -- Returns the remaining ms of a grant, nil if it is lost, or an error. The token may be omitted. A lease of
  -- at most `ttl` is extended at the next `save_extensions`.
  function group.extend(grant, ttl)
    if not taken then return nil end
    if #grant == 37 then
      local member = group.find(claim_of(grant))
      if not member then return nil end
      grant = grant_of(member)
    end
    local expires = pcall('ZSCORE', leases, grant)
    -- A lost exclusive holder may lack the permission, and must still learn of its loss.
    if type(expires) == 'table' then return call('HGET', members, claim_of(grant)) and expires or nil end
    local left = (expires or 0) - now
    if left < 0 then return nil end
    if left > ttl then return left end
    if ttl > (extensions[grant] or -1) then extensions[grant] = ttl end
    return ttl
  end

  -- Returns the longest remaining lease.
  function group.save_extensions()
    local left, scores, arguments, count = longest(), {}, {}, 0
    for grant, ttl in pairs(extensions) do
      -- Formatting is slow, and most members have the same TTL.
      if not scores[ttl] then scores[ttl], left = integer(now + ttl), math.max(left, ttl) end
      arguments[count + 1], arguments[count + 2], count = scores[ttl], grant, count + 2
    end
    if count > 0 then
      expire_in(left)
      call('ZADD', leases, unpack(arguments))
    end
    return left
  end

  -- The value and remaining ms of the holder that expires first, which is when waiters must check again.
  function group.earliest()
    if not is_formed or not taken then return sub(value, 1, MAX_VALUE_BYTES), call('PTTL', lock) end
    local first = live('1')
    local grant = first[1] or call('ZRANGEBYSCORE', leases, '-inf', '+inf', 'LIMIT', '0', '1')[1]
    return call('HGET', members, claim_of(grant)) or value, (first[2] or now) - now
  end

  -- Returns {value, remaining ms} for each member, or nil if there are more than `limit`.
  function group.view(limit)
    if not taken then return {{group.earliest()}} end
    local found, view = live(limit + 1), {}
    if #found > 2 * limit then return nil end
    for i = 1, #found, 2 do
      view[#view + 1] = {call('HGET', members, claim_of(found[i])) or value, found[i + 1] - now}
    end
    return view
  end

  return group
end

