-- Restores a hold with its token. These are the rules of `engine::grace::reclaim`.
--
-- KEYS: lock, fence.
-- ARGV: the value prefix, the token, the number of tokens reserved, the mode (`x` if exclusive), the record,
-- and the TTL in ms (0 only asks).
-- Returns the remaining ms of the grace, REFUSED, or an error.
local REFUSED = 0
if grace == REFUSED or type(grace) == 'table' then return grace end

local call, pcall, match, sub = redis.call, redis.pcall, string.match, string.sub
local lock, fence, claim, mode, ttl = KEYS[1], KEYS[2], claim_of(ARGV[1]), ARGV[4], tonumber(ARGV[6])
local own_token, value, last = ARGV[2] + ARGV[3] - 1, pcall('GET', lock), pcall('GET', fence) or '0'
local digits, marks = match(type(last) == 'string' and last or '', FENCE_FORMAT)
-- The holder's token counts too: a long-held lock outlives its fence.
local held_token = type(value) == 'string' and match(value, '^lh1:%x+[:!](%d+):')
if not digits or value and not held_token then return REFUSED end
local last_token = math.max(digits, held_token or 0)
local group = value and mode_of(value) and group_of(lock, fence, value)
local joins = mode ~= 'x' and (not value or group and group.is_of_kind(mode))
if not joins and last_token > own_token then return REFUSED end
if ttl == 0 then return grace end
if call('EXISTS', side_keys(fence)('gone') .. ':' .. claim) == 1 then return REFUSED end

-- The long lifetime suits a node, and needs no clock key.
call('SET', fence, string.format('%.0f', math.max(last_token, own_token)) .. marks, 'PX', LONG_FENCE_TTL_MS)
local rest = ARGV[2] .. ':' .. (mode == 'x' and ARGV[5] or with_mode(ARGV[5], mode))
local is_own = value and claim_of(value) == claim
-- A reclaim that arrives late must not shorten the lease.
if joins and group and not is_own then
  local own, left = group.find(claim)
  group.add(ARGV[1] .. rest, math.max(ttl, own and left or 0))
  -- Replacing the only member has created its sorted set anew.
  call('PEXPIRE', side_keys(fence)('leases'), call('PTTL', lock) + GROUP_MARGIN_MS)
else
  local mark = sub(marks, 1, 1) == QUEUE_MARK and QUEUE_MARK or ':'
  call('SET', lock, sub(ARGV[1], 1, 36) .. mark .. rest, 'PX', math.max(ttl, is_own and call('PTTL', lock) or 0))
end
return grace
