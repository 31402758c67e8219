-- While a slot migrates, a queue may be on the other node.
if type(grace) == 'table' and string.find(grace.err, '^TRYAGAIN') then return grace end

-- Precedes release.lua, which must hand nothing off during the grace. The waiters join again afterwards, with
-- their times of arrival.
for i = 1, grace ~= 0 and #ARGV or 0 do
  local key = side_keys(KEYS[#ARGV + i] or 'leasehold:{' .. KEYS[i] .. '}:fence:' .. KEYS[i])
  redis.call('DEL', key('queue'), key('order'), key('alive'))
end

