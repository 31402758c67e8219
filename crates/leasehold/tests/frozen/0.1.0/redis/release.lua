-- Releases a batch of claims, handing each lock to its next waiter.
--
-- KEYS: the lock of each claim, then the fence of each (omitted if no key contains a brace).
-- ARGV: for each claim its 37-byte value prefix, optionally followed by a JSON object of booleans:
-- - waiting: the claim may be in the queue.
-- - handed_off: it got the lock from the queue.
-- - tombstone: a late request must not be able to acquire the lock.
--
-- Returns, for each claim, one of the codes below or an error. The list is omitted for a single claim without
-- options, or if all locks were released and had no queue.
local NOT_HELD, RELEASED, HELD_BY_OTHER = 0, 1, 2
-- Like RELEASED and HELD_BY_OTHER, but more waiters may be able to enter. The client must continue.
local HAND_OFF_UNFINISHED, LEFT_UNFINISHED = 3, 4

local try = pcall
local call, pcall, sub = redis.call, redis.pcall, string.sub
local count = #ARGV
-- The keys to delete at the end.
local to_delete, delete_count = {}, 0
-- By lock: whether it is among those, and whether this call may have changed its value.
local is_deleted, handed = {}, {}
-- Fences are omitted if no key contains a brace, because they can then be derived.
local function fence_of(i) return KEYS[count + i] or 'leasehold:{' .. KEYS[i] .. '}:fence:' .. KEYS[i] end

-- Admits waiters beside the holders in `value`, or to a free lock. Returns whether that is unfinished. The
-- release has already happened, so it must not fail here, as it would in a migrating slot.
local function admit(lock, fence, value)
  local is_ok, is_unfinished = try(function()
    local queue, is_unfinished = queue_of(lock, fence), false
    if not value then value, is_unfinished = queue.hand_off() end
    if not (value and mode_of(value)) then return is_unfinished end
    return select(2, queue.admit(group_of(lock, fence, value)))
  end)
  return not is_ok or is_unfinished
end

-- Releases a member of a group, or a claim that may have kept others from joining the holders.
local function release_shared(lock, fence, claim, value, check_queue)
  handed[lock] = true
  local group = group_of(lock, fence, value)
  local member = group.find(claim)
  if not member then
    return check_queue and admit(lock, fence, value) and LEFT_UNFINISHED or HELD_BY_OTHER
  end
  local has_queue, is_held = check_queue or sub(value, 37, 37) == QUEUE_MARK, group.remove(member)
  return has_queue and admit(lock, fence, is_held and value) and HAND_OFF_UNFINISHED or RELEASED
end

-- `check_queue` ignores the queue mark, which release 1 scripts omit when they hand off a lock.
local function release(lock, fence, prefix, value, check_queue)
  if not value then return NOT_HELD end
  if type(value) == 'table' then return sub(value.err, 1, 9) == 'WRONGTYPE' and HELD_BY_OTHER or value end
  if sub(value, 1, 36) ~= sub(prefix, 1, 36) then
    -- Nobody may join a holder whose key this call will delete.
    if is_deleted[lock] or not mode_of(value) then return HELD_BY_OTHER end
    return release_shared(lock, fence, claim_of(prefix), value, check_queue)
  end
  -- This call already released the lock and will delete its key, so it must not be handed off.
  if is_deleted[lock] then return NOT_HELD end
  local winner, is_unfinished
  if check_queue or sub(value, 37, 37) == QUEUE_MARK then
    winner, is_unfinished = queue_of(lock, fence, nil, true).hand_off()
  end
  if winner then
    handed[lock] = true
    return mode_of(winner) and admit(lock, fence, winner) and HAND_OFF_UNFINISHED or RELEASED
  end
  delete_count = delete_count + 1
  to_delete[delete_count], is_deleted[lock] = lock, true
  return is_unfinished and HAND_OFF_UNFINISHED or RELEASED
end

if count == 1 and #ARGV[1] == 37 then
  local reply = release(KEYS[1], fence_of(1), ARGV[1], pcall('GET', KEYS[1]))
  if to_delete[1] then call('DEL', to_delete[1]) end
  return reply
end
local seen, replies, find, plain_count = call('MGET', unpack(KEYS, 1, count)), {}, string.find, 0
local needs_tombstone = {}
for i = 1, count do
  local value, prefix, lock = seen[i], ARGV[i], KEYS[i]
  if value and #prefix == 37 and not handed[lock] and find(value, prefix, 1, true) == 1 then
    -- Fast path: held by this claim, with no queue.
    plain_count, delete_count = plain_count + 1, delete_count + 1
    to_delete[delete_count], is_deleted[lock] = lock, true
  else
    -- MGET reports a key of another type as missing, and an earlier release in this call may have handed the
    -- lock to or from this claim.
    if not value or #prefix > 37 or handed[lock] then value = pcall('GET', lock) end
    local options = #prefix > 37 and cjson.decode(sub(prefix, 38)) or {}
    needs_tombstone[i] = options.tombstone
    -- Leave first, or the claim could be handed the lock it is releasing.
    if options.waiting then queue_of(lock, fence_of(i)).leave(sub(prefix, 5, 36)) end
    replies[i] = release(lock, fence_of(i), prefix, value, options.waiting or options.handed_off)
  end
end
local deleted = delete_count > 0 and call('DEL', unpack(to_delete)) or 0
if plain_count == count and deleted == count then return RELEASED end
for i = 1, count do replies[i] = replies[i] or RELEASED end
if deleted < delete_count then
  -- This call released a lock twice; the second time it was no longer held.
  local before = {}
  for i = 1, count do
    local lock = KEYS[i]
    if (replies[i] == RELEASED or replies[i] == HAND_OFF_UNFINISHED) and not handed[lock] then
      if before[lock] then replies[i] = NOT_HELD end
      before[lock] = true
    end
  end
end
for i = 1, count do
  if needs_tombstone[i] then
    -- Without the tombstone (memory may be full) a late request could take the lock, so the client must
    -- retry.
    local failure = queue_of(KEYS[i], fence_of(i)).add_tombstone(sub(ARGV[i], 5, 36))
    if failure then replies[i] = failure end
  end
end
return replies
