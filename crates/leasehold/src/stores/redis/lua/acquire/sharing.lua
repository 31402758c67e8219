-- Two checks that only readers and claims for permits must pass.
local Replica = require 'server.replica'
local Reply = require 'server.reply'
local Reservation = require 'lock.reservation'

local Sharing = {}

-- Refuses a user who could take a share, but neither renew nor release it once a second holder has joined.
-- Servers before version 7 cannot check permissions in advance.
function Sharing.check_permissions(lock)
  local may, key = redis.acl_check_cmd, lock.key
  if may and not (may('HDEL', key, '') and may('ZSCORE', key, '') and may('ZRANGE', key, '0', '0')) then
    return redis.error_reply(Reply.MAY_NOT_SHARE)
  end
end

function Sharing.respect_reservation(claim, lock)
  -- A claim that queues ignores the reservation, because nothing would wake it when the reservation lapses.
  if claim.options.wait then return nil end
  lock.is_reserved = Reservation.excludes(lock.fence_key, lock.last_token, claim.options.mode)
  if not lock.is_reserved then return nil end
  lock.value = lock.value or redis.pcall('GET', lock.key)
  if not lock.value then return Replica.refusal_beside(lock.fence_key) or {} end
end

return Sharing
