-- Returns the remaining ms of the grace, or an error. These are the rules of `engine::grace::Period`.
--
-- The record is `<length in ms> <replication id>`, followed by a space and the end in ms until that has passed.
-- The id changes with every restart and promotion, and also when the first replica attaches.
local function grace_left()
  local RECORD, find, match = 'leasehold:grace', string.find, string.match
  local info = redis.pcall('INFO', 'replication')
  if type(info) ~= 'string' then return redis.error_reply('NOGRACE ' .. (info.err or 'no INFO')) end
  local _, at = find(info, 'master_replid:', 1, true)
  if not at then return redis.error_reply('NOGRACE INFO has no master_replid') end
  -- A replica has the id of its master, but may lack its locks.
  if not find(info, 'role:master', 1, true) then return redis.error_reply('READONLY this is a replica') end
  local own, record = GRACE_MS .. ' ' .. string.sub(info, at + 1, at + 40), redis.pcall('GET', RECORD)
  if record == own then return 0 end
  if type(record) == 'table' then return redis.error_reply('NOGRACE ' .. record.err) end

  -- For how many ms the server is known to have had every grant: its uptime, unless it has ever been emptied or
  -- been a replica.
  local function intact_for()
    local calls = redis.pcall('INFO', 'commandstats')
    if type(calls) ~= 'string' or not find(calls, 'cmdstat_info:', 1, true) then return 0 end
    for _, command in ipairs({'flushall', 'flushdb', 'swapdb', 'replicaof', 'slaveof', 'config|resetstat'}) do
      if find(calls, 'cmdstat_' .. command .. ':', 1, true) then return 0 end
    end
    if not find(info, 'master_replid2:0+\r') then return 0 end
    -- The uptime is a difference of whole seconds.
    return math.max((match(redis.call('INFO', 'server'), 'uptime_in_seconds:(%d+)') or 0) - 1, 0) * 1000
  end

  local stored, length, ends = match(record or '', '^((%d+) %x+) ?(%d*)$')
  if length and length ~= GRACE_MS then return redis.error_reply('OTHERGRACE ' .. length) end
  local time = redis.call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  local left = stored == own and math.min(ends - now, GRACE_MS) or GRACE_MS - intact_for()
  local updated = left > 0 and string.format('%s %.0f', own, now + left) or own
  local set = updated ~= record and redis.pcall('SET', RECORD, updated)
  return left > 0 and set and set.err and set or math.max(left, 0)
end

local grace = grace_left()

