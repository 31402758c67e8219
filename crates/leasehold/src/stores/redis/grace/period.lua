-- `<length in ms> <incarnation>`, followed by a space and the end in ms until that has passed. Like the clock key,
-- it exists once for a server, or for a slot of a cluster.
local GRACE_RECORD = string.sub(CLOCK, 1, -6) .. 'grace'

-- Returns the remaining ms of the grace, or an error. These are the rules of `engine::grace::Period`.
local function grace_left()
  local find, match = string.find, string.match
  local info = redis.pcall('INFO', 'replication')
  if type(info) ~= 'string' then return redis.error_reply('NOGRACE ' .. (info.err or 'no INFO')) end
  local _, at = find(info, 'master_replid:', 1, true)
  if not at then return redis.error_reply('NOGRACE INFO has no master_replid') end
  -- A replica has the id of its master, but may lack its locks.
  if not find(info, 'role:master', 1, true) then return redis.error_reply('READONLY this is a replica') end
  -- It changes with every restart and promotion, and also when the first replica attaches.
  local own = string.sub(info, at + 1, at + 40)

  if GRACE_RECORD ~= 'leasehold:grace' then
    -- A slot can leave, lose a lock elsewhere, and return with this node's record. That raises the node's epoch.
    local cluster = redis.pcall('CLUSTER', 'INFO')
    local epoch = type(cluster) == 'string' and match(cluster, 'cluster_my_epoch:(%d+)')
    if not epoch then return redis.error_reply('NOGRACE ' .. (cluster.err or 'CLUSTER INFO has no epoch')) end
    own = own .. '-' .. epoch
    -- While the slot migrates, neither node knows all holds, and a second record would stop the migration.
    -- Both then refuse a command with two keys of which one is missing.
    local probe = redis.pcall('EXISTS', GRACE_RECORD, GRACE_RECORD .. ':none')
    if type(probe) == 'table' then return redis.error_reply('TRYAGAIN ' .. probe.err) end
  end

  local record = redis.pcall('GET', GRACE_RECORD)
  if record == GRACE_MS .. ' ' .. own then return 0 end
  if type(record) == 'table' then return redis.error_reply('NOGRACE ' .. record.err) end
  local stored, incarnation, ends = match(record or '', '^(%d+) (%S+) ?(%d*)$')
  if incarnation == own and ends == '' then return 0 end

  local time = redis.call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  local length = math.max(stored or 0, GRACE_MS)
  local left = incarnation == own and math.min(ends + length - stored - now, length) or length
  local updated = string.format(left > 0 and '%.0f %s %.0f' or '%.0f %s', length, own, now + left)
  local set = updated ~= record and not ONLY_LOOKS and redis.pcall('SET', GRACE_RECORD, updated)
  return left > 0 and set and set.err and set or math.max(left, 0)
end

local grace = grace_left()

