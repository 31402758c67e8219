-- Precedes replicate.lua for a reader or permit holder, which may be in a group. ARGV[3] is the fence.
local current = redis.pcall('GET', KEYS[1])
if type(current) == 'string' and mode_of(current) == GROUP then
  local group, claim = group_of(KEYS[1], ARGV[3], current), claim_of(ARGV[1])
  local member, left = group.find(claim)
  if member and is_grant(member, ARGV[1]) then
    group.extend(claim, math.max(left, 1))
    group.save_extensions()
    return left
  end
end
