local call, pcall, sub = redis.call, redis.pcall, string.sub
local count = #ARGV
-- The locks whose keys are to be deleted in the end, and how many.
local ended, gone = {}, 0
local first, handed = {}, {}
-- Where no key has a brace, the fences are not given, for they follow from the locks.
local function fence_of(i) return KEYS[count + i] or 'leasehold:{' .. KEYS[i] .. '}:fence:' .. KEYS[i] end

local function give(lock, fence, owner, value)
  if not value then return 0 end
  if type(value) == 'table' then return sub(value.err, 1, 9) == 'WRONGTYPE' and 2 or value end
  if sub(value, 1, 36) ~= sub(owner, 1, 36) then return 2 end
  -- Released by this very call already, when nobody was found in line. It is not to be handed on now: in the end
  -- its key is deleted.
  if first[lock] then return 0 end
  if sub(value, 37, 37) == '!' and line('hand over', nil, lock, fence) then
    handed[lock] = true
    return 1
  end
  gone = gone + 1
  ended[gone], first[lock] = lock, true
  return 1
end

if count == 1 and #ARGV[1] == 37 then
  local answer = give(KEYS[1], fence_of(1), ARGV[1], pcall('GET', KEYS[1]))
  if ended[1] then call('DEL', ended[1]) end
  return answer
end
local seen, answers, find, common = call('MGET', unpack(KEYS, 1, count)), {}, string.find, 0
for i = 1, count do
  local value, owner, lock = seen[i], ARGV[i], KEYS[i]
  if value and #owner == 37 and find(value, owner, 1, true) == 1 then
    -- Held by the claim, and nobody waits: by far the most common.
    common, gone = common + 1, gone + 1
    ended[gone] = lock
  else
    -- MGET shows a key of another type as none; and an earlier release of this very call may have handed the lock to this
    -- claim, or from it to another.
    if not value or #owner > 37 or handed[lock] then value = pcall('GET', lock) end
    if sub(owner, 38, 38) == 'w' then
      -- First, so that it is not handed what it gives back.
      line('leave', nil, lock, fence_of(i), sub(owner, 5, 36), string.match(owner, ' (.+)$'))
    end
    answers[i] = give(lock, fence_of(i), owner, value)
  end
end
local deleted = gone > 0 and call('DEL', unpack(ended)) or 0
if common == count and deleted == count then return 1 end
for i = 1, count do answers[i] = answers[i] or 1 end
if deleted < gone then
  -- Some lock was released twice by this very call: the second time it was not held any more.
  local before = {}
  for i = 1, count do
    local lock = KEYS[i]
    if answers[i] == 1 and not handed[lock] then
      if before[lock] then answers[i] = 0 end
      before[lock] = true
    end
  end
end
for i = 1, count do
  if #ARGV[i] > 37 and string.find(sub(ARGV[i], 38, 39), '+', 1, true) then
    -- Without its tombstone (memory may be full) a late request could still take the lock: the release is asked again.
    local refused = line('forbid', nil, KEYS[i], fence_of(i), sub(ARGV[i], 5, 36))
    if refused then answers[i] = refused end
  end
end
return answers
