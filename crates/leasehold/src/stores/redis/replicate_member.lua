-- Precedes replicate.lua for a reader or permit holder, which may be in a group. ARGV[3] is the fence.
local current = redis.pcall('GET', KEYS[1])
if type(current) == 'string' and mode_of(current) == GROUP then
  local group = group_of(KEYS[1], ARGV[3], current)
  local left = group.extend(ARGV[1], 0)
  if type(left) == 'table' then return left end
  if left then
    group.extend(ARGV[1], left)
    group.save_extensions()
    return left
  end
end
