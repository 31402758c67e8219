-- A client that gets no reply releases its claim, and that release can overtake the request. Granting the
-- late request would give the lock to a holder that never releases it. To prevent such a grant, the release
-- leaves a tombstone for an hour.
local Fence = require 'format.fence'
local Fencing = require 'lock.fencing'
local Keys = require 'format.keys'
local Lifetime = require 'format.lifetime'
local Reply = require 'server.reply'
local Time = require 'server.time'
local Token = require 'format.token'

local Tombstone = {}

function Tombstone.key(fence_key, id) return Keys.beside(fence_key)(Keys.TOMBSTONE, id) end
function Tombstone.exists(fence_key, id) return redis.call('EXISTS', Tombstone.key(fence_key, id)) == 1 end

-- Writes a tombstone, and marks the fence so that claims look for it. Returns an error, or nil.
-- @deferred
function Tombstone.add(lock, id)
  local last_token, marks, is_corrupt = Fence.parse(redis.pcall('GET', lock.fence_key))
  -- In a migrating slot the fence may still arrive, without the mark. A command with two keys then fails.
  local probe = not last_token and redis.pcall('EXISTS', lock.key, lock.fence_key)
  if Reply.is_error(probe) then return probe end

  local set = redis.pcall('SET', Tombstone.key(lock.fence_key, id), '', 'PX', Lifetime.TOMBSTONE)
  if set.err then return set end
  if is_corrupt then return nil end

  local next_second = math.floor(lock.now / 1000000) + 1
  marks = Fence.with_tombstones_until(marks, Time.text(next_second + Lifetime.TOMBSTONE / 1000))
  set = redis.pcall('SET', lock.fence_key, Token.text(last_token or 0, lock) .. marks, 'KEEPTTL')
  if set.err then return set end
  Fencing.keep(lock)
end

return Tombstone
