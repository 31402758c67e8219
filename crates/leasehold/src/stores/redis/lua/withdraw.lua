-- Takes one waiter or a batch of them out of their queues. Unlike a release, it never ends a hold, so it may arrive
-- late or twice. The rules are in release/withdrawal.lua.
--
-- KEYS: the lock of each claim, then the fence of each (omitted if no key contains a brace).
-- ARGV: the prefix of each claim.
--
-- Returns, for each claim:
--
--   {value, remaining ms}           it has been handed the lock, and keeps it
--   a code of release/outcome.lua   it has left
--   an error
--
-- The outer list is omitted for a single claim.
local Grace = require 'server.grace'
local Keys = require 'format.keys'
local Value = require 'format.value'
local Withdrawal = require 'release.withdrawal'

local refusal = GRACE_MS and Grace.refusal()
if refusal then return refusal end

local count, replies = #ARGV, {}
for i = 1, count do
  replies[i] = Withdrawal.run(Value.claim(ARGV[i]), KEYS[i], KEYS[count + i] or Keys.fence(KEYS[i]))
end
return count == 1 and replies[1] or replies
