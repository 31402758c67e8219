-- KEYS: lock and fence of each lock. ARGV: the most waiters to list, then for each lock a claim that is listed wherever it waits, or nothing.
-- Answers: TIME in us, then of each lock: value, remaining ms, last token, how many wait, and the entries of those listed.
local most = tonumber(ARGV[1])
local time = redis.call('TIME')
local text = time[1] .. string.sub('00000' .. time[2], -6)
local out = {time[1] * 1000000 + time[2]}
-- How many more waiters this call checks for a connection. Deadlock detection, which names claims and repeats, checks none.
local checks = ARGV[2] and 0 or 1000
for i = 1, #KEYS, 2 do
  local value = redis.pcall('GET', KEYS[i])
  if type(value) == 'table' then value = {redis.call('TYPE', KEYS[i]).ok} end
  if type(value) == 'string' then value = string.sub(value, 1, 4300) end
  local fence = redis.pcall('GET', KEYS[i + 1])
  if type(fence) == 'table' then fence = false end
  out[#out + 1] = value
  out[#out + 1] = redis.call('PTTL', KEYS[i])
  out[#out + 1] = fence
  local claim = ARGV[1 + (i + 1) / 2]
  local count, entries, read = queue_of(KEYS[i], KEYS[i + 1], text).view(most, claim ~= '' and claim or nil, checks)
  out[#out + 1], out[#out + 2], checks = count, entries, checks - read
end
return out
