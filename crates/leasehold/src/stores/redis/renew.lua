-- Extends or confirms a batch of leases.
--
-- KEYS: the locks, then the index (omitted in a cluster).
-- ARGV: the length of the key prefix, then for each lock its value prefix (with the token, if known) and the
-- TTL in ms (0 only confirms).
-- Returns, for each lock: its PTTL, LOST, or an error.
local LOST = -2
local replies, held, longest = {}, {}, 0
local count = (#ARGV - 1) / 2
for i = 1, count do
  local value, prefix = redis.pcall('GET', KEYS[i]), ARGV[2 * i]
  local reply = LOST
  -- Byte 37 is the queue mark, which may differ.
  if type(value) == 'string' and string.sub(value, 1, 36) == string.sub(prefix, 1, 36)
    and string.sub(value, 38, #prefix) == string.sub(prefix, 38) then
    local ttl = tonumber(ARGV[2 * i + 1])
    reply = redis.call('PTTL', KEYS[i])
    if ttl > 0 and reply < ttl then
      local done = redis.pcall('PEXPIRE', KEYS[i], ttl)
      if type(done) == 'table' and done.err then reply = done else reply = ttl end
    end
    if type(reply) == 'number' and reply > 0 then
      held[#held + 1] = reply
      held[#held + 1] = string.sub(KEYS[i], ARGV[1] + 1)
      if reply > longest then longest = reply end
    end
  end
  replies[i] = reply
end
if #held > 0 and KEYS[count + 1] then
  -- The index only serves listings, so its errors must not fail a renewal.
  local index = KEYS[count + 1]
  local time = redis.call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  for i = 1, #held, 2 do held[i] = string.format('%.0f', now + held[i]) end
  redis.pcall('ZADD', index, unpack(held))
  local before_now = '(' .. string.format('%.0f', now)
  local expired = redis.pcall('ZRANGEBYSCORE', index, '-inf', before_now, 'LIMIT', 0, 200)
  if expired[1] then redis.pcall('ZREM', index, unpack(expired)) end
  local kept = redis.pcall('PTTL', index)
  if type(kept) == 'number' and kept < longest then
    redis.pcall('PEXPIRE', index, string.format('%.0f', longest * 2))
  end
end
return replies
