-- Changes when a formed group and its members expire. The lock's key must last as long as any member's lease, or an
-- exclusive claim could take it from under that member.
local Group = require 'group.group'
local Lifetime = require 'format.lifetime'
local Reply = require 'server.reply'
local Time = require 'server.time'
local Value = require 'format.value'

local Leases = {}

function Leases.expire_group_in(group, ms)
  -- PEXPIRE comes first: a server that is out of memory allows it, and then any other write of the script.
  local longer = Time.text(ms + Lifetime.GROUP_MARGIN)
  redis.call('PEXPIRE', group.members, longer)
  redis.call('PEXPIRE', group.leases, longer)
  -- Use SET, because PEXPIRE with a very short time could delete the key in the middle of the script.
  redis.call('SET', group.lock_key, Group.stored_value(group), 'PX', Time.text(math.max(ms, 1)))
end

-- Backdates an expired lease, so that it cannot come alive if its slot moves to a node whose clock is behind.
function Leases.bury(group, grant) redis.pcall('ZADD', group.leases, '0', grant) end

-- Returns the remaining ms by the sorted set, nil if the lease is lost, or an error.
local function remaining(group, grant)
  local expiry = redis.pcall('ZSCORE', group.leases, grant)
  -- An exclusive holder that has lost the lock to this group may lack the permission for ZSCORE, and must
  -- still learn of its loss.
  if Reply.is_error(expiry) then return redis.call('HGET', group.members, Value.claim(grant)) and expiry or nil end
  local left = (expiry or 0) - group.now_ms
  return left >= 0 and left or nil
end

-- Plans to extend a lease to `ttl`, unless it is longer. `plan` has the TTLs by grant. `grant` may be just a prefix.
-- Returns the ms that will remain after `Leases.save`, nil if the lease is lost, or an error.
function Leases.extend(group, plan, grant, ttl)
  if not group.taken then return nil end
  if #grant == Value.PREFIX_BYTES then
    local member = Group.find(group, Value.claim(grant))
    if not member then return nil end
    grant = Value.grant(member)
  end
  local left = remaining(group, grant)
  if type(left) ~= 'number' then return left end
  if left > ttl then left = Group.within_lock(group, left) end
  if left > ttl then return left end
  if ttl > (plan[grant] or -1) then plan[grant] = ttl end
  return ttl
end

-- Carries out a plan. Returns the longest remaining lease.
function Leases.save(group, plan)
  local longest, scores, arguments, count = Group.longest(group), {}, {}, 0
  for grant, ttl in pairs(plan) do
    -- Formatting is slow, and most members have the same TTL.
    if not scores[ttl] then scores[ttl], longest = Time.text(group.now_ms + ttl), math.max(longest, ttl) end
    arguments[count + 1], arguments[count + 2], count = scores[ttl], grant, count + 2
  end
  if count > 0 then
    Leases.expire_group_in(group, longest)
    redis.call('ZADD', group.leases, unpack(arguments))
  end
  return longest
end

return Leases
