-- A server that has restarted or been promoted may have lost locks whose holders are still at work. Each new
-- *incarnation* therefore grants nothing for GRACE_MS, while the holders reclaim their locks. The rules are
-- those of `stores::common::engine::grace::Period`.
--
-- The record is `<length ms> <incarnation>`, followed by ` <end ms>` until the grace has ended.
local Keys = require 'format.keys'
local Reply = require 'server.reply'
local Time = require 'server.time'

local Grace = {}

local REPLICATION_ID_BYTES = 40

-- Returns the replication id or an error. The id changes with every restart and promotion, and also when the
-- first replica attaches.
local function replication_id()
  local info = redis.pcall('INFO', 'replication')
  if type(info) ~= 'string' then return redis.error_reply('NOGRACE ' .. (info.err or 'no INFO')) end
  local _, at = string.find(info, 'master_replid:', 1, true)
  if not at then return redis.error_reply('NOGRACE INFO has no master_replid') end
  -- A replica has the id of its master, but may lack its locks.
  if not string.find(info, 'role:master', 1, true) then return redis.error_reply('READONLY this is a replica') end
  return string.sub(info, at + 1, at + REPLICATION_ID_BYTES)
end

-- Returns the incarnation of the server or slot that has this record, or an error.
local function read_incarnation(key)
  local id = replication_id()
  if key == Keys.GRACE_OF_SERVER or Reply.is_error(id) then return id end

  -- A slot can leave, lose a lock elsewhere, and return with this node's record. The slot's return raises the
  -- node's epoch, so the epoch is part of the incarnation.
  local info = redis.pcall('CLUSTER', 'INFO')
  local epoch = type(info) == 'string' and string.match(info, 'cluster_my_epoch:(%d+)')
  if not epoch then return redis.error_reply('NOGRACE ' .. (info.err or 'CLUSTER INFO has no epoch')) end
  -- While the slot migrates, neither node knows all holds, and a second record would stop the migration. Both nodes
  -- then refuse a command with two keys of which one is missing.
  local probe = redis.pcall('EXISTS', key, key .. ':none')
  if Reply.is_error(probe) then return redis.error_reply('TRYAGAIN ' .. probe.err) end
  return id .. '-' .. epoch
end

-- Returns the remaining ms, and the record as it should be now.
local function advance(record, incarnation)
  local stored_length, stored_incarnation, stored_end = string.match(record or '', '^(%d+) (%S+) ?(%d*)$')
  local has_started = stored_incarnation == incarnation
  if has_started and stored_end == '' then return 0, record end

  local now_ms = Time.read_ms()
  -- Clients may disagree about the length. The longest counts.
  local length = math.max(stored_length or 0, GRACE_MS)
  local start = has_started and stored_end - stored_length or now_ms
  -- However far the clock has gone back, at most one length is left.
  local left = math.min(start + length - now_ms, length)
  if left <= 0 then return 0, string.format('%.0f %s', length, incarnation) end
  return left, string.format('%.0f %s %.0f', length, incarnation, now_ms + left)
end

-- Returns the remaining ms, or an error. Starts the grace if it is due, unless the caller `only_looks`.
-- @deferred
function Grace.left(only_looks)
  local key = Keys.grace()
  local incarnation = read_incarnation(key)
  if Reply.is_error(incarnation) then return incarnation end

  local record = redis.pcall('GET', key)
  if record == GRACE_MS .. ' ' .. incarnation then return 0 end
  if Reply.is_error(record) then return redis.error_reply('NOGRACE ' .. record.err) end

  local left, updated = advance(record, incarnation)
  if updated == record or only_looks then return left end
  local set = redis.pcall('SET', key, updated)
  -- A grace whose start is not recorded would never end.
  return left > 0 and set.err and set or left
end

-- Returns an error unless the grace is over. Scripts call this function before they grant a lock, or tell a
-- waiter of its grant, which may have ended since this copy of the data was made.
-- @deferred
function Grace.refusal()
  local left = Grace.left()
  if left == 0 then return nil end
  return Reply.is_error(left) and left or redis.error_reply('GRACE ' .. left)
end

return Grace
