-- The stored formats, prepended to the scripts that need them. They are shared with older releases and must
-- not change. Each function here is created in every call, which costs about 1 % of a claim.

-- A lock's value is `lh1:<claim><mark><token>:<record>`: the claim is in bytes 5 to 36, and byte 37 is
-- QUEUE_MARK if there may be a queue, otherwise `:`. A fence is the last token, then QUEUE_MARK in the same
-- case, then TOMBSTONE_MARK and a time in seconds if there may be tombstones until then.
local QUEUE_MARK, TOMBSTONE_MARK, FENCE_FORMAT = '!', '~', '^(%d+)(!?~?%d*)$'
-- 2^53 - 1: Lua's numbers are exact up to here.
local MAX_TOKEN = 9007199254740991
local MAX_BALLOT_SKEW_US = 3600000000
-- 25 hours. TTLs are strings because the server is slow to format a number as an argument.
local FENCE_TTL_MS = '90000000'
-- Values in replies are truncated to this length, which fits any of Leasehold's own.
local MAX_VALUE_BYTES = 4300

-- The start of a token's period: about a quarter of an hour in which tokens share their first seven digits.
-- The first grant of a period sets the fence's expiry; later ones keep it, which is cheaper.
local function period(token) return token - token % 1000000000 end

-- How long the keys of a queue live without a refresh.
local QUEUE_TTL_MS = '60000'

-- Returns a function that names a lock's other keys, given its fence.
local function side_keys(fence)
  local at = string.find(fence, '}:fence:', 1, true)
  local before, after = string.sub(fence, 1, at), string.sub(fence, at + 8)
  return function(kind) return before .. ':' .. kind .. ':' .. after end
end

local function claim_of(value) return string.sub(value, 5, 36) end

-- A mode is SHARED, `p<count>-<of>`, GROUP for the value of a group, or nil for an exclusive claim. It is
-- stored as the first field of the record, which release 1 copies and ignores.
local SHARED, GROUP = 's', 'group'

local function with_mode(record, mode)
  local rest = string.sub(record, 1, 2) == '{"' and ',' .. string.sub(record, 2) or '}' .. record
  return '{"lh-mode":"' .. mode .. '"' .. rest
end

-- The mode in a lock's value.
local function mode_of(value) return string.match(value, '^[:!]%d+:{"lh%-mode":"([^"]+)"', 37) end
