-- Extends or confirms a batch of leases. The script never shortens a lease, and never restores a lost one.
--
-- KEYS: the locks, then the index (omitted in a cluster, and behind a proxy).
-- ARGV: the length of the key prefix; then for each lock its grant (or prefix, if the token is unknown) and the TTL in
-- ms, where 0 only confirms. For a reader or permit holder whose key has braces, a space and the fence follow the TTL.
-- A single lock that is renewed by its handle has its fence as a further argument.
--
-- Returns, for each lock: its remaining ms, `Reply.LOST`, or an error.
local Grace = require 'server.grace'
local Group = require 'group.group'
local Index = require 'server.index'
local Keys = require 'format.keys'
local Leases = require 'group.leases'
local Lock = require 'lock.lock'
local Mode = require 'format.mode'
local Replica = require 'server.replica'
local Reply = require 'server.reply'
local Time = require 'server.time'
local Value = require 'format.value'

-- Start the grace as soon as a holder reaches a promoted replica, and not only with the first claim.
if GRACE_MS then Grace.left() end

local count, name_start = math.floor((#ARGV - 1) / 2), ARGV[1] + 1
-- These tables map a lock's key to its group, once found, and to the plan to extend its members, whose leases
-- are saved together.
local groups, plans = {}, {}
-- Collects the remaining ms and the name of each held lock, for `Index.add`.
local held = {}
-- A lock whose lease may have been confirmed without a write.
local only_read

local function list(key, left)
  if left <= 0 then return end
  local length = #held
  held[length + 1], held[length + 2] = left, string.sub(key, name_start)
end

local function renew_only_holder(key, ttl, ttl_text)
  local left = redis.call('PTTL', key)
  if ttl > 0 and left < ttl then
    local set = redis.pcall('PEXPIRE', key, ttl_text)
    if Reply.is_error(set) then return set end
    if set == 0 then return Reply.LOST end
    left = ttl
  else
    only_read = key
  end
  list(key, left)
  return left
end

local function renew(key, grant, ttl, ttl_text, fence_key)
  if not groups[key] then
    local value = redis.pcall('GET', key)
    if type(value) ~= 'string' then return Reply.LOST end
    if Value.matches(value, grant) then return renew_only_holder(key, ttl, ttl_text) end

    -- If the key has braces, only an exclusive claim comes without its fence.
    fence_key = fence_key or Keys.is_own_tag(key) and Keys.fence(key)
    if not fence_key or Value.mode(value) ~= Mode.GROUP then return Reply.LOST end
    groups[key], plans[key], only_read = Group.open(Lock.new(key, fence_key), value), {}, key
  end
  return Leases.extend(groups[key], plans[key], grant, ttl) or Reply.LOST
end

-- Returns an error if this server is a replica whose reply must not count. A handle is not told of a loss,
-- because the replica may not have received its grant yet. A guard is told, because it would keep working
-- after an error.
local function refusal_of_replica(first_reply)
  local fence_of_handle = ARGV[2 * count + 2]
  if fence_of_handle and first_reply == Reply.LOST then return Replica.refusal_beside(fence_of_handle) end
  return only_read and Replica.refusal(only_read)
end

local replies = {}
for i = 1, count do
  local ttl_text, fence_key = ARGV[2 * i + 1], nil
  local ttl = tonumber(ttl_text)
  if not ttl then ttl_text, fence_key = string.match(ttl_text, '^(%d+) (.*)$') end
  replies[i] = renew(KEYS[i], ARGV[2 * i], ttl or tonumber(ttl_text), ttl_text, fence_key)
end
for key, group in pairs(groups) do list(key, Leases.save(group, plans[key])) end

local refusal = refusal_of_replica(replies[1])
if refusal then return refusal end
-- An error of the index must not fail a renewal.
if held[1] and KEYS[count + 1] then Index.add(redis.pcall, KEYS[count + 1], Time.read_ms(), held) end
return replies
