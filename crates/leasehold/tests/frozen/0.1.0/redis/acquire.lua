-- Acquires a batch of locks, or queues for them.
--
-- KEYS: the lock of each claim, then the fence of each.
-- ARGV: the value prefix of each claim, then the records, the TTLs in ms and the options. If the last three
-- are equal for all claims, they are sent once. A single claim omits empty options.
-- Options are empty (one token, no waiting) or a JSON object:
-- - tokens: how many tokens to reserve.
-- - mode: present for a reader or a permit.
-- - ballot: the proposed token. It is accepted if it exceeds the last token and is at most an hour ahead of
--   the clock; if the last token is unknown, also at most an hour behind.
-- - wait: present if the claim queues for a busy lock; see `queue.join`.
--
-- Returns, for each claim: the token of a new grant; {value, remaining ms} if the lock is already held;
-- {value, remaining ms, position, join time in us} if the claim is queued; or an error. The outer list is
-- omitted for a single claim, or if all claims get the same token: it adds 10 % to the cost of a call.
-- Of several holders, the value is the claim's own or else the one that expires first. A further element
-- means that more waiters can be admitted, which the client must continue. An empty list means that the lock
-- is free, but reserved for another mode.
local call, pcall, sub = redis.call, redis.pcall, string.sub
local count = #KEYS / 2
local time = call('TIME')
local now, now_text = time[1] * 1000000 + time[2], time[1] .. sub('00000' .. time[2], -6)

local PLAIN = {tokens = 1}
local function decode(options) return options == '' and PLAIN or cjson.decode(options) end

-- Raises the holder's token to its ballot. Returns its value, or an error. The fence is written first,
-- so it covers every token in use; a later failure only wastes a token.
local function raise(lock, fence, value, ballot, text, tokens, group)
  local last = pcall('GET', fence)
  local digits, marks = string.match(type(last) == 'string' and last or '', FENCE_FORMAT)
  local head, old, record = string.match(value, '^(lh1:%x+[:!])(%d+)(:.*)$')
  if (last and not digits) or not head or tonumber(old) >= ballot then return value end
  if digits and tonumber(digits) >= ballot then return value end
  local stored = ballot + tokens - 1
  local fence_ttl = FENCE_TTL_MS + math.max(0, math.ceil((stored - now) / 1000))
  fence_ttl = string.format('%.0f', math.max(fence_ttl, call('PTTL', fence)))
  local set = pcall('SET', fence, string.format('%.0f', stored) .. (marks or ''), 'PX', fence_ttl)
  if set.err then return set end
  local raised = head .. text .. record
  if group then group.update(value, raised) else set = pcall('SET', lock, raised, 'KEEPTTL') end
  return set.err and set or raised
end

-- Whether a name has no fence, no queue and no tombstone for this claim. Many names are locked only once.
local function is_unused(fence, prefix)
  -- Cheaper than `side_keys`, which creates a function.
  local at = string.find(fence, '}:fence:', 1, true)
  local before, after = sub(fence, 1, at), sub(fence, at + 8)
  local tombstone = before .. ':gone:' .. after .. ':' .. sub(prefix, 5, 36)
  return call('EXISTS', fence, before .. ':queue:' .. after, before .. ':order:' .. after, tombstone) == 0
end

-- Continues `take` for a lock that readers or permit holders have.
local function take_shared(lock, fence, value, claim, record, ttl, options, ballot, yields)
  local queue, group = queue_of(lock, fence, now_text), group_of(lock, fence, value, now)
  local has_waiters, is_unfinished = queue.admit(group, claim)
  local own, left = group.find(claim)
  local reply
  if own then
    if ballot then own = raise(lock, fence, own, ballot, options.ballot, options.tokens, group) end
    if type(own) == 'table' then return own end
    reply = {own, left}
  elseif not has_waiters and not yields and group.has_room(options.mode) then
    local token = queue.reserve(options.tokens, ttl, ballot)
    if type(token) == 'number' then group.add(string.format('lh1:%s:%.0f:', claim, token) .. record, ttl) end
    return token
  else
    reply = {group.earliest()}
    if options.wait then
      reply[3], reply[4] = queue.join(claim, value, options, ttl, record)
      if type(reply[3]) == 'table' then return reply[3] end
    end
  end
  if is_unfinished then reply[#reply + 1] = 1 end
  return reply
end

local function take(lock, fence, last, prefix, record, ttl, options)
  if options.mode then
    -- Reject a user who could not renew or release a member of a group. Servers before version 7 do not say.
    local may = redis.acl_check_cmd
    if may and not (may('HDEL', lock, '') and may('ZSCORE', lock, '') and may('ZRANGE', lock, '0', '0')) then
      return redis.error_reply('NOSHARE permissions')
    end
    record = with_mode(record, options.mode)
  end
  local token, text, tail = now, now_text, ''
  local last_token = type(last) == 'string' and tonumber(last)
  local value, claim
  local tokens, ballot_text = options.tokens, options.ballot
  local ballot = ballot_text and tonumber(ballot_text)
  if ballot and not (ballot <= now + MAX_BALLOT_SKEW_US and ballot + tokens - 1 <= MAX_TOKEN) then
    ballot = nil
  end
  if not last_token and (last or not is_unused(fence, prefix)) then
    claim, value = sub(prefix, 5, 36), pcall('GET', lock)
    -- Skip this in the usual contended case: the lock is held, and the fence rules out tombstones.
    if not (value and type(last) == 'string' and string.find(last, '^%d+!$')) then
      local queue = queue_of(lock, fence, now_text)
      local marks, is_corrupt
      last_token, marks, is_corrupt = queue.last_token()
      if is_corrupt then return redis.error_reply('BADFENCE token') end
      if not (last_token and queue.marks_of(marks, false) == '') and queue.has_tombstone(claim) then
        return redis.error_reply('WITHDRAWN claim')
      end
      local has_queue = queue.exists()
      if has_queue and not value then
        -- Earlier claims come first.
        if options.wait then
          local ahead = queue.join(claim, nil, options, ttl, record)
          if type(ahead) == 'table' then return ahead end
        end
        -- Behind very many unreachable waiters the hand-off may find no one; this claim then takes the lock.
        if not queue.hand_off(claim) then queue.leave(claim) end
        value = pcall('GET', lock)
        last_token, marks = queue.last_token()
        has_queue = queue.exists()
      end
      tail = queue.marks_of(marks, has_queue)
    end
  end
  -- A claim that queues ignores reservations, because nothing would wake it when they lapse.
  local yields = options.mode and not options.wait and must_yield(fence, last_token, options.mode)
  if yields then
    value = value or pcall('GET', lock)
    if not value then return {} end
  end
  if last_token and not (last_token < now) then
    token = last_token + 1
    text = string.format('%.0f', token)
  end
  -- Without a last token, a ballot from the past could be below tokens that were issued and then forgotten. A
  -- fence of 0 has no token: it only carries marks.
  local floor = last_token and last_token > 0 and last_token or now - MAX_BALLOT_SKEW_US
  if ballot and ballot > floor then token, text = ballot, ballot_text end
  local stored, fence_text = token, text
  if tokens > 1 then
    stored = token + tokens - 1
    fence_text = string.format('%.0f', stored)
  end
  if not (stored <= MAX_TOKEN and token % 1 == 0) then return redis.error_reply('BADFENCE token') end
  if tail ~= '' then
    fence_text = fence_text .. tail
    if sub(tail, 1, 1) == QUEUE_MARK then prefix = sub(prefix, 1, 36) .. QUEUE_MARK end
  end
  local set = not value and pcall('SET', lock, prefix .. text .. ':' .. record, 'NX', 'PX', ttl)
  if not set then
    -- The lock is held.
    value = value or pcall('GET', lock)
    if type(value) ~= 'string' then return redis.error_reply('WRONGTYPE lock') end
    if mode_of(value) then
      return take_shared(lock, fence, value, claim_of(prefix), record, ttl, options, ballot, yields)
    end
    if ballot and sub(value, 1, 36) == sub(prefix, 1, 36) then
      -- This claim is the holder: its ballot becomes the token if it exceeds the last one.
      value = raise(lock, fence, value, ballot, ballot_text, tokens)
      if type(value) == 'table' then return value end
    end
    local reply = {sub(value, 1, MAX_VALUE_BYTES), call('PTTL', lock)}
    if sub(value, 1, 36) ~= sub(prefix, 1, 36) and options.wait then
      local queue = queue_of(lock, fence, now_text, true)
      local ahead, since = queue.join(sub(prefix, 5, 36), value, options, ttl, record)
      if type(ahead) == 'table' then return ahead end
      reply[3], reply[4] = ahead, since
    end
    return reply
  end
  if set.err then return set end
  if last_token and #ttl <= 7 and period(last_token) == period(now) and period(stored) == period(now) then
    -- The first grant of this period set the expiry, so over 24 hours remain. Keeping it is cheaper.
    set = pcall('SET', fence, fence_text, 'KEEPTTL')
  else
    local fence_ttl = FENCE_TTL_MS
    if #ttl > 7 and ttl * 2 > tonumber(FENCE_TTL_MS) then fence_ttl = string.format('%.0f', ttl * 2) end
    -- A token that is ahead of the clock is kept until the clock has caught up.
    if stored > now then fence_ttl = string.format('%.0f', fence_ttl + (stored - now) / 1000) end
    if last_token then
      set = pcall('SET', fence, fence_text, 'PX', fence_ttl)
    else
      -- MGET reports a key of another type as missing; NX avoids overwriting it.
      set = pcall('SET', fence, fence_text, 'NX', 'PX', fence_ttl)
    end
  end
  if not set or set.err then
    call('DEL', lock)
    return set or redis.error_reply('BADFENCE token')
  end
  return token
end

if count == 1 then
  if type(single_fence) == 'table' and sub(single_fence.err, 1, 9) ~= 'WRONGTYPE' then return single_fence end
  return take(KEYS[1], KEYS[2], single_fence, ARGV[1], ARGV[2], ARGV[3], decode(ARGV[4] or ''))
end
local seen, replies = call('MGET', unpack(KEYS, count + 1)), {}
local is_uniform = #ARGV == count + 3
local record, ttl, options
if is_uniform then record, ttl, options = ARGV[count + 1], ARGV[count + 2], decode(ARGV[count + 3]) end
-- Fast path, equivalent to `take`: no queue, no options, and the last token is from this period. Numbers of
-- equal length compare like their strings.
local begin = string.format('%.0f', period(now))
local is_plain = is_uniform and options == PLAIN and #ttl <= 7 and #begin == #now_text
local digits, rest, plain_count = #now_text, is_plain and now_text .. ':' .. record, 0
for i = 1, count do
  local lock, fence, last = KEYS[i], KEYS[count + i], seen[i]
  -- SET .. GET and SETRANGE avoid status replies, each of which allocates a table.
  if rest and last and #last == digits and last < now_text and last >= begin
    and pcall('SET', lock, ARGV[i] .. rest, 'NX', 'GET', 'PX', ttl) == false then
    local set = pcall('SETRANGE', fence, '0', now_text)
    if type(set) == 'table' then
      call('DEL', lock)
      replies[i] = set
    else
      plain_count = plain_count + 1
    end
  else
    if not is_uniform then
      record, ttl, options = ARGV[count + i], ARGV[2 * count + i], decode(ARGV[3 * count + i])
    end
    replies[i] = take(lock, fence, last, ARGV[i], record, ttl, options)
  end
end
if plain_count == count then return now end
for i = 1, count do replies[i] = replies[i] or now end
return replies
