-- Extends or confirms a batch of leases.
--
-- KEYS: the locks, then the index (omitted in a cluster).
-- ARGV: the length of the key prefix, then for each lock its value prefix (with the token, if known) and the
-- TTL in ms (0 only confirms).
-- Returns, for each lock: its PTTL, LOST, or an error.
local LOST = -2
local call, pcall, sub = redis.call, redis.pcall, string.sub
local replies, held, longest = {}, {}, 0
local count, name_start = (#ARGV - 1) / 2, ARGV[1] + 1
for i = 1, count do
  local lock, value, prefix = KEYS[i], pcall('GET', KEYS[i]), ARGV[2 * i]
  local reply = LOST
  -- Byte 37 is the queue mark, which may differ.
  if type(value) == 'string' and (sub(value, 1, #prefix) == prefix
    or sub(value, 1, 36) == sub(prefix, 1, 36) and sub(value, 38, #prefix) == sub(prefix, 38)) then
    local ttl = tonumber(ARGV[2 * i + 1])
    reply = call('PTTL', lock)
    if ttl > 0 and reply < ttl then
      local done = pcall('PEXPIRE', lock, ARGV[2 * i + 1])
      if type(done) == 'table' and done.err then reply = done else reply = ttl end
    end
    if type(reply) == 'number' and reply > 0 then
      held[#held + 1] = reply
      held[#held + 1] = sub(lock, name_start)
      if reply > longest then longest = reply end
    end
  end
  replies[i] = reply
end
if #held > 0 and KEYS[count + 1] then
  -- The index only serves listings, so its errors must not fail a renewal.
  local index = KEYS[count + 1]
  local time = call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  -- Formatting is slow, and most locks of a batch have the same expiry.
  local scores = {}
  for i = 1, #held, 2 do
    local left = held[i]
    scores[left] = scores[left] or string.format('%.0f', now + left)
    held[i] = scores[left]
  end
  pcall('ZADD', index, unpack(held))
  local before_now = '(' .. string.format('%.0f', now)
  local expired = pcall('ZRANGEBYSCORE', index, '-inf', before_now, 'LIMIT', 0, 200)
  if expired[1] then pcall('ZREM', index, unpack(expired)) end
  local kept = pcall('PTTL', index)
  if type(kept) == 'number' and kept < longest then
    pcall('PEXPIRE', index, string.format('%.0f', longest * 2))
  end
end
return replies
