-- A client may still be talking to a master that a failover has made a replica. The replica can show a grant
-- that has ended or lack a new one, and its clock differs. A replica must therefore not confirm a lease, or
-- say that a lock is busy or gone.
--
-- Only a write reveals a read-only replica. Each function tries one that changes nothing, and returns its refusal.
local Keys = require 'format.keys'
local Reply = require 'server.reply'

local Replica = {}

local function try_write(...)
  local probe = redis.pcall(...)
  if Reply.is_error(probe) and string.find(probe.err, 'READONLY', 1, true) then return probe end
end

-- Returns an error if this server is a read-only replica. The lock must be held, so that SET NX changes
-- nothing.
function Replica.refusal(lock_key) return try_write('SET', lock_key, '', 'NX', 'PX', '1') end

-- Returns an error if this server is a read-only replica, for a lock in any state. SET XX changes nothing:
-- its key never exists, because no claim has an empty id.
-- @deferred
function Replica.refusal_beside(fence_key)
  return try_write('SET', Keys.beside(fence_key)(Keys.TOMBSTONE, ''), '', 'XX')
end

return Replica
