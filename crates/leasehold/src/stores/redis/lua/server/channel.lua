-- A process is named by the channel on which it receives grants.
local Channel = {}

local SHARDED = 'leasehold:shard:'
local OF_SINGLE_SERVER = 'leasehold:push:'

-- Whether the server has refused to count subscribers, so that a message may go to a process that has none here.
local is_blind = nil

local function is_sharded(process) return string.sub(process, 1, #SHARDED) == SHARDED end

function Channel.is_in_cluster(process) return string.sub(process, 1, #OF_SINGLE_SERVER) ~= OF_SINGLE_SERVER end

-- Returns whether the process is subscribed, or nil if the user may not count subscribers.
function Channel.is_subscribed(process)
  local count = redis.pcall('PUBSUB', is_sharded(process) and 'SHARDNUMSUB' or 'NUMSUB', process)[2]
  if not count then is_blind = true end
  return count and count > 0
end

-- Publishes a message, and returns whether it had a receiver. If `is_blind` is set, the message is kept from
-- the replicas where possible. Replicas deliver messages too, and their receivers are not counted, so a
-- process that still listens at a demoted master could use a grant that the caller takes back.
function Channel.publish(process, message)
  -- On Garnet, set_repl exists but raises an error.
  local stays_here = is_blind and redis.set_repl and pcall(redis.set_repl, redis.REPL_NONE)
  local receivers = redis.pcall(is_sharded(process) and 'SPUBLISH' or 'PUBLISH', process, message)
  if stays_here then redis.set_repl(redis.REPL_ALL) end
  return type(receivers) == 'number' and receivers > 0
end

return Channel
