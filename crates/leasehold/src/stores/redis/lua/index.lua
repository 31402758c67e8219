-- Adds locks to the index, where renew.lua cannot: on a node of a cluster, and for a waiter.
--
-- An entry is never shortened. The caller may have lost the lock to a holder with a longer lease, or share it with one.
--
-- KEYS: the index.
-- ARGV, for each lock: remaining ms and name. Then the key prefix, if holders may reclaim their locks after a flush.
local Flush = require 'server.flush'
local Index = require 'server.index'
local Time = require 'server.time'

local key, now_ms, held = KEYS[1], Time.read_ms(), {}
local prefix = #ARGV % 2 == 1 and Flush.is_likely() and ARGV[#ARGV]
for i = 1, #ARGV - 1, 2 do
  local left, name = tonumber(ARGV[i]), ARGV[i + 1]
  -- With an entry, a lock that was flushed would look deleted, and could not be reclaimed.
  if not prefix or redis.pcall('EXISTS', prefix .. name) ~= 0 then
    held[#held + 1] = math.max(left, Index.expiry(key, name) - now_ms)
    held[#held + 1] = name
  end
end
if held[1] then Index.add(redis.call, key, now_ms, held) end
return 0
