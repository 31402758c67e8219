-- Writes a lease again as it is. WAIT covers only the writes of its own connection, and the grant came on another.
local Group = require 'group.group'
local Leases = require 'group.leases'
local Lock = require 'lock.lock'
local Mode = require 'format.mode'
local Reply = require 'server.reply'
local Value = require 'format.value'

local Rewrite = {}

-- Returns the remaining ms, or `Reply.LOST`.
function Rewrite.only_holder(key, grant, ttl)
  local value = redis.pcall('GET', key)
  if type(value) ~= 'string' or not Value.matches(value, grant) then return Reply.LOST end
  local left = redis.call('PTTL', key)
  if left < 1 then left = tonumber(ttl) end
  return redis.call('PEXPIRE', key, left) == 1 and left or Reply.LOST
end

-- Returns the remaining ms or an error, or nil if the grant is not in a group.
function Rewrite.member(key, fence_key, grant)
  local value = redis.pcall('GET', key)
  if type(value) ~= 'string' or Value.mode(value) ~= Mode.GROUP then return nil end
  local group, plan = Group.open(Lock.new(key, fence_key), value), {}
  local left = Leases.extend(group, plan, grant, 0)
  if type(left) == 'number' then
    Leases.extend(group, plan, grant, left)
    Leases.save(group, plan)
  end
  return left
end

return Rewrite
