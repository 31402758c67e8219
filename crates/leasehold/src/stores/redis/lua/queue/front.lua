-- Keeps the first claim of the order in the front, where list-only clients serve it too.
--
-- `listed` is the caller's copy of the front's entries, which these functions keep up to date.
local Entry = require 'format.entry'
local Heartbeat = require 'format.heartbeat'
local Keys = require 'format.keys'
local Lifetime = require 'format.lifetime'
local Order = require 'queue.order'

local Front = {}

-- Records the heartbeat of a process whose claim has just entered the front.
function Front.keep(queue, process, heartbeat)
  redis.call('HSET', queue.alive, Heartbeat.FIELD .. process, heartbeat)
  redis.call('PEXPIRE', queue.front, Lifetime.QUEUE)
  redis.call('PEXPIRE', queue.alive, Lifetime.QUEUE)
end

-- Puts an entry ahead of the list-only ones that joined later. Times of equal length compare like their texts.
local function insert_by_arrival(queue, listed, entry)
  local at, joined = #listed + 1, listed[1] and Entry.joined(entry)
  while at > 1 and (Entry.joined(listed[at - 1]) or '') > joined do at = at - 1 end
  for _ = at, #listed do redis.call('RPOP', queue.front) end
  table.insert(listed, at, entry)
  for i = at, #listed do redis.call('RPUSH', queue.front, listed[i]) end
end

-- Moves the first claim of the order up, unless one is there. Returns whether any claim waits that is not list-only.
function Front.fill(queue, listed)
  for i = 1, #listed do
    if not Entry.is_list_only(listed[i]) then return true end
  end
  -- Forget the processes of earlier claims, or a queue that is never empty would keep them all.
  if not listed[1] and not queue.set_aside[1] then redis.call('DEL', queue.alive) end
  local entry, heartbeat, process = Order.pop(queue)
  -- There may be more dead claims than one call can skip.
  if not entry then return redis.call('EXISTS', queue.order) == 1 end
  insert_by_arrival(queue, listed, entry)
  Front.keep(queue, process, heartbeat)
  return true
end

-- Takes a claim out of the queue, wherever it is. `listed` is optional, and the result replaces it.
function Front.leave(queue, id, listed)
  redis.call('DEL', queue.side(Keys.WAITER, id))
  redis.pcall('ZREM', queue.order, id)
  listed = listed or redis.pcall('LRANGE', queue.front, '0', '-1')
  local others = {}
  for _, entry in ipairs(listed) do
    if Entry.claim(entry) == id then redis.call('LREM', queue.front, 1, entry) else others[#others + 1] = entry end
  end
  if #others < #listed then Front.fill(queue, others) end
  return others
end

return Front
