-- Grants free locks as free_lock.lua does, to a batch of exclusive claims with the same terms. All claims get
-- the time as their token.
local ClockKey = require 'lock.clock_key'
local FreeLock = require 'shortcut.free_lock'
local Lifetime = require 'format.lifetime'
local Options = require 'format.options'
local Token = require 'format.token'
local Value = require 'format.value'

local FreeBatch = {}

-- Returns nil if the batch is not eligible. Otherwise returns a function that takes a claim's index and fence, and
-- returns whether it has granted the lock. If not, the lock is unchanged.
function FreeBatch.prepare(count, now, token)
  local has_same_terms = #ARGV == count + 3
  if not has_same_terms then return nil end
  local record, ttl, options = unpack(ARGV, count + 1)
  local is_on_node = options == Options.ONLY_NODE
  -- A claim that is willing to wait is eligible too, because it does not queue for a free lock.
  local is_plain = options == '' or is_on_node or string.sub(options, 1, Options.START_BYTES) == Options.START_WAITING
  if not is_plain or #ttl > Lifetime.USUAL_LEASE_DIGITS or #token ~= Token.DIGITS then return nil end
  -- Otherwise a name may have had a later token, in a fence that has expired.
  if not (is_on_node or ClockKey.is_behind(token)) then return nil end

  local period, after_prefix = string.sub(token, 1, Token.PERIOD_DIGITS), token .. Value.BEFORE_RECORD .. record
  local is_covered

  return function(index, fence)
    if fence and (#fence ~= Token.DIGITS or fence <= period or fence >= token) then return false end

    local lock_key, fence_key = KEYS[index], KEYS[count + index]
    local was_free = redis.pcall('SET', lock_key, ARGV[index] .. after_prefix, 'NX', 'GET', 'PX', ttl) == false
    if not was_free then return false end
    if is_covered == nil then is_covered = not is_on_node and ClockKey.catch_up(now, token) end
    if FreeLock.write_fence(fence_key, fence, token, ttl, is_covered, is_on_node) then return true end

    -- Undo the grant, because a token that the fence does not record could be issued again.
    redis.call('DEL', lock_key)
    return false
  end
end

return FreeBatch
