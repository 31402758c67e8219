-- KEYS: lock, fence. ARGV: owner of what is revoked (with its token, if known), owner and record of the revoker's claim, its ttl ms, and
-- how many tokens it takes, after which may stand @ and the token that it proposes.
-- Answers: ms that the revoker's claim has the lock from now, 0 if nobody held it, -1 if somebody else does; or an error.
local call, pcall, match, sub = redis.call, redis.pcall, string.match, string.sub
local lock, fence, owner, by, ttl = KEYS[1], KEYS[2], ARGV[1], ARGV[2], tonumber(ARGV[4])
local value = pcall('GET', lock)
if not value then return 0 end
if type(value) == 'table' then return sub(value.err, 1, 9) == 'WRONGTYPE' and -1 or value end
if sub(value, 1, 36) == sub(by, 1, 36) then
  -- Asked again, its answer having been lost.
  local left = call('PTTL', lock)
  return left < 0 and ttl or math.max(left, 1)
end
-- The byte after the claim id only says whether there is a line.
if sub(value, 1, 36) ~= sub(owner, 1, 36) or sub(value, 38, #owner) ~= sub(owner, 38) then return -1 end
local last = pcall('GET', fence)
if type(last) == 'table' and sub(last.err, 1, 9) ~= 'WRONGTYPE' then return last end
local digits, marks = match(type(last) == 'string' and last or '', '^(%d+)(!?~?%d*)$')
if last and not digits then return redis.error_reply('BADFENCE token') end
if not digits or string.find(marks, '~', 1, true) then
  -- A late request, whose claim was given back already.
  local at = string.find(fence, '}:fence:', 1, true)
  local tombstone = sub(fence, 1, at) .. ':gone:' .. sub(fence, at + 8) .. ':' .. sub(by, 5, 36)
  if call('EXISTS', tombstone) == 1 then return redis.error_reply('WITHDRAWN claim') end
end
local time = call('TIME')
local now = time[1] * 1000000 + time[2]
local tokens, ballot = match(ARGV[5], '^(%d+)@?(%d*)$')
-- The token that is revoked counts too: a lock that was held for long outlives its fence.
local number = math.max(tonumber(digits or 0), tonumber(match(value, '^lh1:%x+[:!](%d+):') or 0))
local token = math.max(now, number + 1)
local proposed = tonumber(ballot)
if proposed and proposed > number and proposed <= now + 3600000000 then token = proposed end
local stored = token + tokens - 1
if not (stored <= 9007199254740991 and token % 1 == 0) then return redis.error_reply('BADFENCE token') end
-- Who waits keeps the place in line: both marks stay.
local has_line = sub(value, 37, 37) == '!' or sub(marks or '', 1, 1) == '!'
marks = digits and marks or (has_line and '!' or '')
local kept = math.max(90000000, ttl * 2) + math.max(0, math.ceil((stored - now) / 1000))
kept = math.max(kept, call('PTTL', fence))
-- The fence first: if there is no memory for the lock, a number is lost and nothing else.
local set = pcall('SET', fence, string.format('%.0f', stored) .. marks, 'PX', string.format('%.0f', kept))
if set.err then return set end
local text = string.format('%.0f', token)
local mark = has_line and '!' or ':'
set = pcall('SET', lock, sub(by, 1, 36) .. mark .. text .. ':' .. ARGV[3], 'PX', ARGV[4])
if set.err then return set end
return ttl
