-- The fence of a single claim; acquire.lua uses it too. GET is cheaper than MGET. It fails if the key has
-- another type or a permission is missing.
local single_fence = not KEYS[3] and redis.pcall('GET', KEYS[2])

-- Fast path of acquire.lua: a single claim for a free lock that was granted recently and whose fence has no
-- marks. Everything else falls through, as do servers before version 7, which reject NX with GET. SET .. GET
-- and SETRANGE avoid status replies, each of which allocates a table.
if single_fence and #ARGV[3] <= 7 then
  local pcall, sub, options, last = redis.pcall, string.sub, ARGV[4], single_fence
  -- The claims of a quorum have only a ballot. Matching that is cheaper than decoding it.
  local ballot = options and string.match(options, '^{"tokens":1,"ballot":"(%d+)"}$')
  if #last == 16 and (ballot or not options or sub(options, 1, 19) == '{"tokens":1,"wait":') then
    local time = redis.call('TIME')
    local text = time[1] .. (#time[2] == 6 and time[2] or sub('00000' .. time[2], -6))
    -- Numbers of equal length compare like their strings, and tokens of one period share a prefix. Parsing
    -- them would cost as much as a command.
    local period = sub(text, 1, 7)
    if last < text and last > period
      and (not ballot or #ballot == 16 and sub(ballot, 1, 7) == period) then
      if ballot and ballot > last then text = ballot end
      if pcall('SET', KEYS[1], ARGV[1] .. text .. ':' .. ARGV[2], 'NX', 'GET', 'PX', ARGV[3]) == false then
        local set = pcall('SETRANGE', KEYS[2], '0', text)
        if set == 16 then return text end
        redis.call('DEL', KEYS[1])
        return set
      end
    end
  end
end
