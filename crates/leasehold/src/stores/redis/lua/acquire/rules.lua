-- A claim is granted if it has not been withdrawn, no earlier claim waits, and it is compatible with all holders.
local Claim = require 'acquire.claim'
local Fence = require 'format.fence'
local Free = require 'acquire.free'
local Held = require 'acquire.held'
local History = require 'acquire.history'
local Sharing = require 'acquire.sharing'

local Rules = {}

-- Decides one claim of the call, given its fence. Each step returns the reply, or nil to go on.
--
-- In a batch, an earlier claim may have changed the fence since it was read. If the earlier claim has taken
-- the lock, the SET NX of `Free.grant` fails, and `Held.answer` reads the fence again before it issues a
-- token.
-- @deferred
function Rules.acquire(index, fence, now, now_text)
  local count = #KEYS / 2
  local claim = Claim.read(index, count, now)
  local lock = {
    key = KEYS[index], fence_key = KEYS[count + index], now = now, now_text = now_text,
    -- The steps record what they have learned in the following fields.
    last_token = Fence.bare_token(fence),
    marks = '', -- the marks that a grant must leave on the fence
    value = nil, -- the holder's value, once a step has seen one
    is_reserved = false, -- whether the next grant is reserved for another mode than the claim's
  }
  local is_sharing = claim.options.mode ~= nil
  -- A bare fence shows that there is neither a queue nor a tombstone.
  local may_have_history = not lock.last_token

  return is_sharing and Sharing.check_permissions(lock)
    or may_have_history and History.settle(claim, lock, fence)
    or is_sharing and Sharing.respect_reservation(claim, lock)
    or Free.grant(claim, lock)
    or Held.answer(claim, lock)
end

return Rules
