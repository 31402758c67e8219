-- The value and remaining ms of the member that expires first, if the group is full and `claim` is no member.
-- Otherwise a waiter may have to be admitted.
local function earliest_member(key, value, claim, process, record, now)
  local members = key('members')
  if not full_group(members, value, record) or call('HGET', members, claim) then return end
  local heartbeat = pcall('HGET', key('alive'), 'p' .. process)
  if not (attempt_of(heartbeat, now) and is_subscribed(process)) then return end
  local first = pcall('ZRANGEBYSCORE', key('leases'), '-inf', '+inf', 'WITHSCORES', 'LIMIT', '0', '1')
  local left = first[1] and first[2] - math.floor(now / 1000)
  if left and left >= 0 then return call('HGET', members, claim_of(first[1])), left end
end

-- Fast path of `take`: a new claim queues behind another. The fence must have the queue mark. Returns the
-- reply, or nil. Joining is idempotent, so `take` can continue after a failed write.
function join_plainly(lock, fence, claim, record, ttl, wait, now, now_text, rules_out_tombstones)
  local value, key = pcall('GET', lock), side_keys(fence)
  if not rules_out_tombstones and pcall('EXISTS', key('gone') .. ':' .. claim) ~= 0 then return end
  if type(value) ~= 'string' or sub(value, 37, 37) ~= QUEUE_MARK or claim_of(value) == claim then return end
  local first, first_process, _, first_record = only_entry(key('queue'))
  if not first or first == claim then return end
  local holder, left
  if mode_of(value) then
    holder, left = earliest_member(key, value, claim, first_process, first_record, now)
    if not holder then return end
  else
    holder, left = sub(value, 1, MAX_VALUE_BYTES), call('PTTL', lock)
  end
  local process, alive, order = wait.process, key('alive'), key('order')
  local known = pcall('HGET', alive, 'p' .. process)
  if type(known) == 'table' then return end
  if #ttl > 5 or #ttl == 5 and ttl > '30000' then ttl = '30000' end
  local entry = 'x 1 ' .. claim .. ' ' .. process .. ' ' .. ttl .. ' 1 ' .. now_text .. ' ' .. record
  local set = pcall('SET', key('waiter') .. ':' .. claim, entry, 'NX', 'PX', QUEUE_TTL_MS)
  if not set or set.err then return end
  local heartbeat = now_text .. ' ' .. wait.window .. ' ' .. wait.attempt
  if pcall('SET', key('heard') .. ':' .. process, heartbeat, 'PX', wait.window).err then return end
  if known then call('HSET', alive, 'p' .. process, heartbeat) end
  if type(pcall('ZADD', order, now_text, claim)) == 'table' then return end
  call('PEXPIRE', order, QUEUE_TTL_MS)
  local position = pcall('ZRANK', order, claim)
  if type(position) == 'number' then return {holder, left, position + 1, now_text} end
end

