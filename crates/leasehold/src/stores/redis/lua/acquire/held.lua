-- Answers a claim for a held lock. The claim may be a holder already, as after a lost reply. If it is not, it
-- joins the holders, queues, or is turned away.
local Admit = require 'queue.admit'
local Ballot = require 'acquire.ballot'
local Group = require 'group.group'
local Join = require 'queue.join'
local Members = require 'group.members'
local Queue = require 'queue.queue'
local Replica = require 'server.replica'
local Reply = require 'server.reply'
local Token = require 'format.token'
local Value = require 'format.value'

local Held = {}

local UNFINISHED = 1

-- The claim queues in the call that finds the lock busy, so no release can come in between and miss it.
local function wait_behind(claim, queue, holder, left)
  local position, joined = Join.enqueue(queue, claim, queue.lock.value)
  if Reply.is_error(position) then return position end
  return {holder, left, position, joined}
end

local function answer_exclusive(claim, lock)
  local value = lock.value
  local is_holder = Value.belongs_to(value, claim.id)
  if is_holder and claim.ballot then
    value = Ballot.raise(claim, lock, value)
    if Reply.is_error(value) then return value end
  end

  local holder, left = Value.truncated(value), redis.call('PTTL', lock.key)
  if is_holder then return Replica.refusal(lock.key) or {holder, left} end
  if claim.options.wait then return wait_behind(claim, Queue.open(lock, claim.id), holder, left) end
  return {holder, left}
end

local function confirm_member(claim, lock, group, member, left)
  if claim.ballot then member = Ballot.raise(claim, lock, member, group) end
  if Reply.is_error(member) then return member end
  return Replica.refusal(lock.key) or {member, left}
end

local function add_member(claim, queue, group)
  local token = Admit.issue_tokens(queue, claim.options.tokens, claim.ttl, claim.ballot, claim.is_on_node)
  if Reply.is_error(token) then return token end
  Members.add(group, Value.new(claim.id, false, Token.text(token, queue.lock), claim.record), claim.ttl)
  return token
end

-- @deferred
local function answer_shared(claim, lock)
  local queue, group = Queue.open(lock, claim.id), Group.open(lock, lock.value)
  -- A member may have expired unnoticed. Its room belongs to the waiters, of which this claim may be one.
  local has_waiters, is_unfinished = Admit.waiters(queue, group)
  local member, left = Group.find(group, claim.id)
  local is_its_turn = not has_waiters and not lock.is_reserved

  local reply
  if member then
    reply = confirm_member(claim, lock, group, member, left)
  elseif is_its_turn and Members.have_room(group, claim.options.mode) then
    return add_member(claim, queue, group)
  elseif claim.options.wait then
    reply = wait_behind(claim, queue, Group.earliest(group))
  else
    reply = {Group.earliest(group)}
  end
  if is_unfinished and not reply.err then table.insert(reply, UNFINISHED) end
  return reply
end

-- @deferred
function Held.answer(claim, lock)
  lock.value = lock.value or redis.pcall('GET', lock.key)
  -- On Kvrocks, time goes on during a script, so the lock may have expired just now. The lock is then
  -- reported as busy, without a holder.
  if not lock.value then return {} end
  if type(lock.value) ~= 'string' then return redis.error_reply(Reply.NOT_A_LOCK) end
  if Value.mode(lock.value) then return answer_shared(claim, lock) end
  return answer_exclusive(claim, lock)
end

return Held
