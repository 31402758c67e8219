-- Reads the state of a batch of locks.
--
-- KEYS: lock and fence of each lock.
-- ARGV: the maximum number of waiters to list, or an empty string for notes, which have none; optionally, for each
-- lock, a claim to list at any position.
--
-- Returns the time in us, then for each lock: holders, remaining ms, fence, length of the queue, listed entries.
local Group = require 'group.group'
local Lock = require 'lock.lock'
local Mode = require 'format.mode'
local Queue = require 'queue.queue'
local Reply = require 'server.reply'
local Time = require 'server.time'
local Value = require 'format.value'
local View = require 'queue.view'

local TOO_MANY = 0

-- How many more members this call may list.
local members_left = 500
-- How many more waiters it may check for a connection. Deadlock detection, which names claims, runs repeatedly and
-- so checks none.
local checks_left = ARGV[2] and 0 or 1000

-- False for a free lock; its value; {type} for a key of another type; and for a group, {value, remaining ms} of each
-- member, or TOO_MANY.
local function read_holders(lock)
  local value = redis.pcall('GET', lock.key)
  if not value then return false end
  if Reply.is_error(value) then return {redis.call('TYPE', lock.key).ok} end
  value = Value.truncated(value)
  if Value.mode(value) ~= Mode.GROUP then return value end
  local members = Group.view(Group.open(lock, value), members_left)
  members_left = members and math.max(0, members_left - #members) or 0
  return members or TOO_MANY
end

local function read_waiters(lock, limit, id)
  if not limit then return 0, {} end
  local length, entries, read = View.waiters(Queue.open(lock), limit, id, checks_left)
  checks_left = checks_left - read
  return length, entries
end

local limit, now_text = tonumber(ARGV[1]), Time.read_text()
local reply = {tonumber(now_text)}
for i = 1, #KEYS / 2 do
  local lock = Lock.new(KEYS[2 * i - 1], KEYS[2 * i], now_text)
  local holders = read_holders(lock)
  local fence = redis.pcall('GET', lock.fence_key)
  local left = redis.call('PTTL', lock.key)
  local length, entries = read_waiters(lock, limit, ARGV[1 + i] or '')

  local at = #reply
  reply[at + 1], reply[at + 2], reply[at + 3] = holders, left, type(fence) == 'string' and fence
  reply[at + 4], reply[at + 5] = length, entries
end
return reply
