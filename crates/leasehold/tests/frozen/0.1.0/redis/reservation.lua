
-- Without a queue, overlapping holders would starve a claim that needs more room than they do. So that claim
-- reserves the next grant. The key holds `<last token> <mode>`, and any grant voids it by changing the token.

-- Whether a reader or a permit must leave the next grant to a claim of another mode.
local function must_yield(fence, last_token, mode)
  -- In a migrating slot, reading a missing key fails.
  local reservation = redis.pcall('GET', side_keys(fence)('reserved'))
  if type(reservation) ~= 'string' then return false end
  local token, reserved_mode = string.match(reservation, '^(%d+) (%S+)$')
  if tonumber(token or '') ~= (last_token or 0) or reserved_mode == mode then return false end
  local count, limit = string.match(mode, '^p(%d+)-(%d+)$')
  local reserved_count, reserved_limit = string.match(reserved_mode, '^p(%d+)-(%d+)$')
  -- Of two claims for permits, the one that tolerates more other holders yields.
  return not (count and reserved_count) or limit - count > reserved_limit - reserved_count
end
