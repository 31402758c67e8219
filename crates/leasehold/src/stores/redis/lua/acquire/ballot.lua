-- The nodes of a quorum may grant one claim different tokens. The client then resends the claim with a higher
-- ballot, so that a majority remembers the token that the holder will use.
local Fence = require 'format.fence'
local Fencing = require 'lock.fencing'
local Members = require 'group.members'
local Reply = require 'server.reply'
local Token = require 'format.token'
local Value = require 'format.value'

local Ballot = {}

local NO_NEW_LEASE = '0'

-- Raises a holder's token to its ballot, if the ballot exceeds all tokens so far. `group` is given for a
-- reader or a permit holder. Returns the holder's value, changed or not, or an error.
-- @deferred
function Ballot.raise(claim, lock, value, group)
  local last_token, marks, is_corrupt = Fence.parse(redis.pcall('GET', lock.fence_key))
  local token = Value.token(value)
  if is_corrupt or not token or claim.ballot <= math.max(last_token or 0, tonumber(token)) then return value end

  -- The fence comes first: if the second write fails, a token is wasted, but none is in use and unrecorded.
  local highest = Token.last_of_block(claim.ballot, claim.options.tokens)
  local failure = Fencing.record(lock, Fencing.ANEW, highest, marks, NO_NEW_LEASE, claim.is_on_node)
  if failure then return failure end

  local raised = Value.with_token(value, claim.options.ballot)
  if group then
    Members.update(group, value, raised)
    return raised
  end
  -- Without XX, a key that has just expired would come back without a TTL.
  local set = redis.pcall('SET', lock.key, raised, 'XX', 'KEEPTTL')
  return Reply.is_error(set) and set or raised
end

return Ballot
