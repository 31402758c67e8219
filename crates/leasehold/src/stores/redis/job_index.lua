-- Adds a job to the index of jobs, and removes some whose notes have all expired. The index has no TTL, so that
-- the `volatile-*` policies do not evict it.
--
-- KEYS: the index. ARGV: the job's name, the TTL of its note in ms, and the start of the keys of notes, which is
-- empty if they may be in other slots.
local index, time = KEYS[1], redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local expiry = math.max(now + ARGV[2], tonumber(redis.pcall('ZSCORE', index, ARGV[1])) or 0)
redis.call('ZADD', index, string.format('%.0f', expiry), ARGV[1])
local expired = redis.call('ZRANGEBYSCORE', index, '-inf', '(' .. string.format('%.0f', now), 'LIMIT', 0, 20)

-- Deletes a note that is past its own deadline, and returns what it had.
local function sweep(kind, job)
  local key = ARGV[3] .. #kind .. ':' .. kind .. ':' .. job
  local value = redis.call('GET', key) or ''
  local deadline = string.match(value, '"kept%-until%-ms":"(%d+)"')
  if deadline and tonumber(deadline) < now then redis.call('DEL', key) end
  return value
end

local function sweep_job(job)
  for kind in string.gmatch(sweep('leasehold-job', job), 'once%-latest:%w+') do sweep(kind, job) end
  sweep('leasehold-orders', job)
  sweep('once-history', job)
end

-- Some servers refuse keys that are not declared.
for i = 1, ARGV[3] == '' and 0 or #expired do pcall(sweep_job, expired[i]) end
if expired[1] then redis.call('ZREM', index, unpack(expired)) end
return 0
