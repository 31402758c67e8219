-- Transfers a lock from one holder to the revoker's claim, which takes over its mode.
--
-- KEYS: lock, fence.
-- ARGV: the holder's value prefix (with the token, if known); then the revoker's value prefix, record, TTL in
-- ms, number of tokens and, on a node of a quorum or a ring, a ballot, which may be 0.
-- For a note that is stored without a TTL: the ballot or an empty string, and then `lasting`.
-- Returns the remaining ms of the revoker's lease, NOT_HELD, HELD_BY_OTHER, or an error.
local NOT_HELD, HELD_BY_OTHER = 0, -1

local call, pcall, match, sub = redis.call, redis.pcall, string.match, string.sub
local lock, fence, prefix, by, ttl = KEYS[1], KEYS[2], ARGV[1], ARGV[2], tonumber(ARGV[4])
local value = pcall('GET', lock)
if not value then return NOT_HELD end
if type(value) == 'table' then return sub(value.err, 1, 9) == 'WRONGTYPE' and HELD_BY_OTHER or value end
if sub(value, 1, 36) == sub(by, 1, 36) then
  -- A retry after a lost reply.
  local left = call('PTTL', lock)
  return left < 0 and ttl or math.max(left, 1)
end
local group = mode_of(value) == GROUP and group_of(lock, fence, value)
local holder = value
if group then
  local is_retry, left = group.find(claim_of(by))
  if is_retry then return math.max(left, 1) end
  holder = group.find(claim_of(prefix))
end
-- Byte 37 is the queue mark, which may differ.
if not holder or sub(holder, 1, 36) ~= sub(prefix, 1, 36) or sub(holder, 38, #prefix) ~= sub(prefix, 38) then
  return HELD_BY_OTHER
end
local last = pcall('GET', fence)
if type(last) == 'table' and sub(last.err, 1, 9) ~= 'WRONGTYPE' then return last end
local digits, marks = match(type(last) == 'string' and last or '', FENCE_FORMAT)
if last and not digits then return redis.error_reply('BADFENCE token') end
if not digits or string.find(marks, TOMBSTONE_MARK, 1, true) then
  -- Reject a late request whose claim was already released.
  local tombstone = side_keys(fence)('gone') .. ':' .. claim_of(by)
  if call('EXISTS', tombstone) == 1 then return redis.error_reply('WITHDRAWN claim') end
end
local time = call('TIME')
local now = time[1] * 1000000 + time[2]
local tokens, ballot = ARGV[5], ARGV[6] and tonumber(ARGV[6])
-- The revoked token counts too: a long-held lock outlives its fence.
local last_token = math.max(tonumber(digits or 0), tonumber(match(holder, '^lh1:%x+[:!](%d+):') or 0))
last_token = math.max(last_token, previous_token(tonumber(digits or 0), now, ballot) or 0)
local token = math.max(now, last_token + 1)
if ballot and ballot > last_token and ballot <= now + MAX_BALLOT_SKEW_US then token = ballot end
local stored = token + tokens - 1
if not (stored <= MAX_TOKEN and token % 1 == 0) then return redis.error_reply('BADFENCE token') end
-- Both queue marks stay, so waiters keep their positions.
local has_queue = sub(value, 37, 37) == QUEUE_MARK or sub(marks or '', 1, 1) == QUEUE_MARK
marks = digits and marks or (has_queue and QUEUE_MARK or '')
-- Fence first: if memory runs out before the lock is written, only a token is wasted. Without a last token in
-- this period, its lifetime starts anew.
local set = save_fence(fence, 0, stored, string.format('%.0f', stored), marks, now, ARGV[4], ballot)
if set.err then return set end
local text = string.format('%.0f', token)
local record = mode_of(holder) and with_mode(ARGV[3], mode_of(holder)) or ARGV[3]
if GRACE_MS and mode_of(holder) then
  -- The revoker is compatible with its victim, so its larger token would not prevent a reclaim.
  call('SET', side_keys(fence)('gone') .. ':' .. claim_of(holder), '', 'PX', TOMBSTONE_TTL_MS)
end
if group then
  group.add(by .. text .. ':' .. record, ttl)
  group.remove(holder)
  return ttl
end
local mark = has_queue and QUEUE_MARK or ':'
value = sub(by, 1, 36) .. mark .. text .. ':' .. record
if ARGV[7] then set = pcall('SET', lock, value) else set = pcall('SET', lock, value, 'PX', ARGV[4]) end
if set.err then return set end
return ttl
